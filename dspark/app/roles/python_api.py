"""The role of the engine behind an `LLM` or `dspark run-batch`, which answers on pipes instead of on a port."""

from dspark.app.roles import single
from dspark.app.roles.request import ServeRequest


def run(request: ServeRequest) -> None:
    startup = single.ServerStartup(request, request.options.http, transport=request.transport)
    startup.choose_model()
    startup.configure_process()
    startup.serve_language_or_embedding_model()
