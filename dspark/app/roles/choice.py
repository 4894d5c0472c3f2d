"""Chooses the role of a `dspark serve` process, and runs it. The roles that take only a few steps are here too."""

import sys
from copy import replace

from dspark.app.roles import public, single
from dspark.app.roles.request import ServeRequest
from dspark.app.serving import default_pair, groups
from dspark.errors import UserError
from dspark.process.children import link
from dspark.process.memory import host_memory


def run(request: ServeRequest) -> None:
    """Run the first role whose condition holds, until the process should exit.

    A child repeats its parent's options, so the order matters. Only the chosen role's module is imported, because
    imports slow the start.
    """
    options = request.options
    if options.http.weights_dir and (request.model_sections is not None or options.gateway_model is not None):
        raise UserError("--weights-dir needs a server of one model: start another server for the model that is trained")
    if options.detach and options.background_folder is None:
        from dspark.app.roles import background

        background.run(request)
    elif request.model_sections is not None:
        from dspark.app.roles import gateway

        gateway.run(request)
    elif request.place.rank > 0:
        _run_follower(request)
    elif request.transport is not None:  # its API keys were dropped, so it must take no role that opens a port
        _run_server(request)
    elif options.gateway_model is not None:
        from dspark.app.roles import gateway_model

        gateway_model.run(request)
    elif options.data_parallel_size > 1:
        from dspark.app.roles import replicas

        replicas.run(request)
    elif options.replica_ram_bytes is not None:
        _run_replica(request, options.replica_ram_bytes)
    elif options.parent_pid is not None:
        from dspark.app.roles import private

        private.run(request)
    else:
        _run_server(request)


def _run_follower(request: ServeRequest) -> None:
    """Run a rank above 0, which computes its share of the model for rank 0 and has no endpoint."""
    model, _ = default_pair.choose(request.model, request.options.http, request.speculative, request.is_given)
    groups.follow_verifier(request.place, model, request.options.link)


def _run_replica(request: ServeRequest, ram_bytes: int) -> None:
    """Run one replica of `dspark serve --data-parallel-size`, whose port only its router uses."""
    host_memory.assign_share(ram_bytes)
    startup = single.ServerStartup(request, request.options.http)
    interruption = link.watch_for_interruption(sys.stdin.fileno())
    startup.endpoint = replace(startup.endpoint, prints_ready_lines=False, interruption=interruption)
    startup.choose_model()
    startup.configure_process()
    startup.serve_language_or_embedding_model()


def _run_server(request: ServeRequest) -> None:
    """Serve one model at a public port, or on the pipes of an `LLM` or of `dspark run-batch`."""
    startup = single.ServerStartup(request, request.options.http, transport=request.transport)
    startup.choose_model()
    if request.transport is None:
        startup.endpoint = public.register(request, startup.endpoint, startup.model.target)
    startup.configure_process()
    startup.serve_language_or_embedding_model()
