"""`dspark run-batch`, which answers a file of requests in OpenAI's batch format, and resumes where it was stopped.

- `command` declares the command, and `job` runs it.
- `input_file` reads the requests, and `output_file` appends the replies.
- `model_guard` keeps the replies of two models out of one output.
- `server_client` sends requests to a running server, as `EngineClient` does to a private engine.

A line's path and body go to the server's own application, which validates and answers them.
"""
