"""The role of a plain `dspark serve`: one model at a public port, in the foreground or in the background."""

from dspark.app.roles import public, single
from dspark.app.roles.request import ServeRequest


def run(request: ServeRequest) -> None:
    startup = single.ServerStartup(request, request.options.http)
    startup.choose_model()
    startup.endpoint = public.register(request, startup.endpoint, startup.model.target)
    startup.configure_process()
    startup.serve_language_or_embedding_model()
