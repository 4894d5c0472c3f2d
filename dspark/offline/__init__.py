"""The Python API for offline inference, with vLLM's names. Its public names are imported from `dspark` itself.

- `llm` has the class `LLM`, `params` its inputs, and `outputs` its results.
- `engine_client` starts the engine's process, and sends it requests.
- `engine_process` is that process. It is the only module here that imports the rest of dspark.
"""
