"""The Python API for offline inference, with vLLM's names. Its public names are imported from `dspark` itself.

- `llm` has the class `LLM`, `params` its inputs, and `outputs` its results.
- `keywords` checks the options of an `LLM`, `batch` runs the prompts of a call, and `images` reads their images.
- `engine_client` starts the engine's process, and sends it requests.
- `engine_process` is that process. It is the only module here that imports the server.
- `run_batch` is the command that sends a file of requests to such an engine.

`LLM` runs `dspark serve` in a child process, with pipes in place of the port. Its requests pass through the same ASGI
application as HTTP's, so there is no second validation to maintain. The engine's signal handlers, logging and OpenMP
settings stay out of the caller's process.
"""
