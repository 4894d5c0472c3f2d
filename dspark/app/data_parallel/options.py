"""Checks the options that come with --data-parallel-size, and derives those of each replica."""

import os
from collections.abc import Sequence
from pathlib import Path

from dspark.app.console import say
from dspark.app.data_parallel.shares import Share
from dspark.app.options.settings import Http, Joining, ModelOptions
from dspark.app.router import program
from dspark.app.router.config import SEATS
from dspark.errors import UserError
from dspark.models.engines.engine import AUTO_LAYERS


def check_router(replica_count: int) -> None:
    """Raise UserError if the router is missing, or cannot take so many replicas."""
    option = f"--data-parallel-size {replica_count}"
    if replica_count > SEATS:
        raise UserError(f"{option}: the router takes at most {SEATS} replicas")
    try:
        program.find()
    except UserError as error:
        raise UserError(f"{option}: {error}") from None


def warn_of_limits(http: Http, replica_count: int) -> None:
    """Warn of the limits on a client that become looser, because each replica counts for itself."""
    limits = {"--max-requests-per-key": http.max_requests_per_key, "--requests-per-minute": http.requests_per_minute}
    for flag, limit in limits.items():
        if limit:
            say(f"warning: {flag} {limit} holds for each replica, so a client can reach {limit * replica_count}")


def replica_arguments(
    given: Sequence[str], number: int, share: Share, model: ModelOptions, answers_folder: Path | None
) -> list[str]:
    """Return the `given` arguments of `dspark serve`, and the options that override them in one replica.

    --prefix-cache-dir stays as it is. Servers can share it, and then a conversation that moves finds its prefix.
    """
    overrides: dict[str, object] = {
        "--data-parallel-size": 1,
        "--host": "127.0.0.1",
        "--port": 0,
        "--join-listen": Joining.OFF,
        "--parent-pid": os.getpid(),
        "--threads": share.threads,
        "--replica-ram-bytes": share.ram_bytes,
    }
    if model.device != "cpu":  # the user may have accepted the offer to install torch
        overrides["--device"] = model.device
    if not share.gpus and model.n_gpu_layers_draft == AUTO_LAYERS:  # or all drafters would plan for the same VRAM
        overrides["--n-gpu-layers-draft"] = 0
    if answers_folder and number > 0:  # replica 0 keeps the answers that a single server has stored
        overrides["--answers-folder"] = answers_folder / f"replica-{number}"
    end = given.index("--") if "--" in given else len(given)
    return [*given[:end], *(f"{flag}={value}" for flag, value in overrides.items()), *given[end:]]
