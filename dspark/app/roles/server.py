"""The role of a plain `dspark serve`: one model at a public port, in the foreground or in the background."""

from dspark.app.roles import public, single
from dspark.app.roles.request import ServeRequest


def run(request: ServeRequest) -> None:
    start = single.ServerStartup(request, request.options.http)
    start.choose_model()
    start.endpoint = public.register(request, start.endpoint, start.model.target)
    start.configure_process()
    start.serve_any_kind()
