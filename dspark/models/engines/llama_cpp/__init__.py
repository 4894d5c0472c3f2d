"""llama.cpp as a `Target` and as a tokenizer. All calls into it lie in `library`."""
