"""llama.cpp as a `Target` and as a tokenizer. All calls into it are in `library`.

`engine` is the entry. It learns about a GGUF through `probe`, and loads a `target`. That target manages its KV cache
with `slots`, `window_slots` or `recurrent_slots`, and batches its tokens with `passes`. `slot_images` says where
images lie. `rpc` offloads layers to other machines.
"""
