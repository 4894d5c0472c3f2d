"""Derives the options of each replica of --data-parallel-size."""

import os
from collections.abc import Sequence
from pathlib import Path

from dspark.app.data_parallel.shares import ReplicaShare
from dspark.models.engines.engine import AUTO_LAYERS
from dspark.startup.settings import JoiningOptions, ModelOptions


def replica_arguments(
    given_arguments: Sequence[str],
    replica_index: int,
    port: int,
    share: ReplicaShare,
    model: ModelOptions,
    answers_folder: Path | None,
) -> list[str]:
    """Return the `given_arguments` of `dspark serve`, and the options that override them in one replica.

    --prefix-cache-dir stays as it is. Servers can share it, and then a conversation that moves finds its prefix.
    """
    overrides: dict[str, object] = {
        "--data-parallel-size": 1,
        "--host": "127.0.0.1",
        "--port": port,
        "--join-listen": JoiningOptions.OFF,
        "--parent-pid": os.getpid(),
        "--threads": share.threads,
        "--replica-ram-bytes": share.ram_bytes,
    }
    if model.device != "cpu":  # an interactive prompt to install torch may have chosen the device
        overrides["--device"] = model.device
    if not share.gpus and model.n_gpu_layers_draft == AUTO_LAYERS:  # else all drafters would claim the same VRAM
        overrides["--n-gpu-layers-draft"] = 0
    if answers_folder and replica_index > 0:  # replica 0 keeps the answers that a single server has stored
        overrides["--answers-folder"] = answers_folder / f"replica-{replica_index}"
    options_end = given_arguments.index("--") if "--" in given_arguments else len(given_arguments)
    override_arguments = [f"{flag}={value}" for flag, value in overrides.items()]
    return [*given_arguments[:options_end], *override_arguments, *given_arguments[options_end:]]
