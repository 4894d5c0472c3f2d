"""The engine that runs a GGUF on llama.cpp. All calls into the C library are in the subpackage `library`.

- `engine.py` is the entry point. It inspects the GGUF with `probe.py`, and loads it as the `Target` of `target.py`.
- `slots.py`, `window_slots.py` and `recurrent_slots.py` manage the KV cache, and `passes.py` batches the tokens.
- The subpackage `rpc` offloads layers to other machines.
"""
