"""The role of the engine behind an `LLM` or `dspark run-batch`, which answers on pipes instead of on a port."""

from dspark.app.roles import single
from dspark.app.roles.request import ServeRequest


def run(request: ServeRequest) -> None:
    start = single.ServerStartup(request, request.options.http, transport=request.transport)
    start.choose_model()
    start.configure_process()
    start.serve_any_kind()
