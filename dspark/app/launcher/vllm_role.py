"""Wraps `vllm serve` for `dspark launch`, so that every node of a replica can be started with the same options."""

import os
import sys

from dspark import system
from dspark.app.launcher import gpus
from dspark.errors import CommandFailedExit, UserError
from dspark.process.access import api_keys, secret_files
from dspark.process.files.user_folders import expand_home
from dspark_vllm import ENGINE_WATCH, KEY_FILE_VARIABLE, KEY_GUARD

_RUST_FRONT_END_VARIABLE = "VLLM_USE_RUST_FRONTEND"


def main(argv: list[str]) -> None:
    """Replace this process with `vllm serve`. `argv` begins with the model. All nodes but node 0 get --headless."""
    system.fork_if_first_process()  # in a pod this is process 1, which must act as init
    is_headless = "--node-rank" in argv and argv[argv.index("--node-rank") + 1] != "0"
    model, *options = argv
    if "--api-key-file" in options:
        flag_position = options.index("--api-key-file")
        os.environ[KEY_FILE_VARIABLE] = str(expand_home(options[flag_position + 1]).absolute())
        del options[flag_position : flag_position + 2]
    try:
        options = [*options, "--headless"] if is_headless else [*_prepare_middleware(options), *options]
    except UserError as error:
        raise CommandFailedExit(str(error)) from None
    gpus.rotate_visible_gpus()  # vLLM takes the first GPUs that it sees, so this process's GPUs must come first
    os.execv(sys.executable, [sys.executable, "-P", "-m", "vllm.entrypoints.cli.main", "serve", model, *options])


def _prepare_middleware(options: list[str]) -> list[str]:
    """Return the options that watch the engine, and with keys guard all routes. Raises UserError."""
    asks_for_key = _prepare_keys()
    if "--grpc" not in options and os.environ.setdefault(_RUST_FRONT_END_VARIABLE, "0") == "0":
        # The last middleware is the outermost, so the watch's own requests need no key.
        return ["--middleware", ENGINE_WATCH, *(["--middleware", KEY_GUARD] if asks_for_key else [])]
    if asks_for_key:
        raise UserError(
            "only vLLM's HTTP front end in Python can ask for an API key on all routes: "
            f"remove --grpc and {_RUST_FRONT_END_VARIABLE}, or give the group `no_api_key: true`"
        )
    return []


def _prepare_keys() -> bool:
    """Return whether there are API keys, and give vLLM's own check a key if they are in a file. Raises UserError."""
    if key_file := os.environ.get(KEY_FILE_VARIABLE):
        api_keys.read_api_keys(expand_home(key_file))
        # Only the guard knows this key. Should vLLM ever skip the guard, the launcher's first request fails.
        os.environ[api_keys.KEY_VARIABLE] = secret_files.generate()
        return True
    return api_keys.read_key_variable() is not None


if __name__ == "__main__":
    main(sys.argv[1:])
