"""Chooses the role of a `dspark serve` process, and runs it."""

from enum import StrEnum
from importlib import import_module

from dspark.app.roles.request import ServeRequest


class ProcessRole(StrEnum):
    """A role, whose value names its module. Only that module is imported, because imports slow the start."""

    BACKGROUND = "background"
    """The command that starts a background server, and returns when that is ready."""
    GATEWAY = "gateway"
    """The server of several models on one port, which starts a child for each."""
    GATEWAY_MODEL = "gateway_model"
    """The server of one model behind a gateway."""
    FOLLOWER = "follower"
    """A rank above 0, which computes for rank 0 and has no endpoint."""
    REPLICAS = "replicas"
    """The parent of several replicas and their router."""
    REPLICA = "replica"
    """A replica that the role `REPLICAS` has started."""
    PYTHON_API = "python_api"
    """The engine of an `LLM`, with pipes in place of a port."""
    PRIVATE = "private"
    """The server of one `dspark run`."""
    SERVER = "server"
    """The server of one model at a public port."""


def choose_role(request: ServeRequest) -> ProcessRole:
    """Return the first role whose condition holds. A child repeats its parent's options, so the order matters."""
    options = request.options
    conditions = {
        ProcessRole.BACKGROUND: options.detach and options.background_folder is None,
        ProcessRole.GATEWAY: request.model_sections is not None,
        ProcessRole.FOLLOWER: request.place.rank > 0,
        ProcessRole.GATEWAY_MODEL: options.gateway_model is not None,
        ProcessRole.REPLICAS: options.data_parallel_size > 1,
        ProcessRole.REPLICA: options.replica_ram_bytes is not None,
        ProcessRole.PYTHON_API: request.transport is not None,
        ProcessRole.PRIVATE: options.parent_pid is not None,
    }
    return next((role for role, applies in conditions.items() if applies), ProcessRole.SERVER)


def run(request: ServeRequest) -> None:
    """Run the role that the command line asks for. This returns when the process should exit."""
    import_module(f"dspark.app.roles.{choose_role(request)}").run(request)
