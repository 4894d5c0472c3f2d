"""The Python API for offline inference, with vLLM's names. Its public names are imported from `dspark` itself.

- `llm` has the class `LLM`, `params` its inputs, and `outputs` its results.
- `keywords` checks the options of an `LLM`, `batch` runs the prompts of a call, and `images` reads their images.
- `engine_client` starts the engine's process, and sends it requests.
- `engine_process` is that process. It is the only module here that imports the server.
"""
