"""Wraps `vllm serve` for `dspark launch`, so that every node of a replica can be started with the same options."""

import os
import re
import sys
from importlib import metadata
from pathlib import Path

from dspark import system
from dspark.app.launcher import gpus
from dspark.app.launcher.probes import read_plaintext_key

DRAIN_VARIABLE = "DSPARK_VLLM_DRAIN_S"
"""Holds the seconds that vLLM gets to drain (finish its requests) after SIGTERM. Otherwise it aborts them."""
DRAIN_MARKER_VARIABLE = "DSPARK_VLLM_DRAIN_MARKER"
"""Names a marker file to create if vLLM will drain, so that a pod's preStop hook need not wait for the requests."""
FIRST_DRAINING_RELEASE = (0, 18)


def main(argv: list[str]) -> None:
    """Replace this process with `vllm serve`. All nodes but node 0 get --headless."""
    system.fork_if_first_process()  # in a pod this is process 1, which must act as init
    is_headless = "--node-rank" in argv and argv[argv.index("--node-rank") + 1] != "0"
    if "--api-key-file" in argv:  # a file keeps the API key out of the command line
        flag_position = argv.index("--api-key-file")
        if not is_headless:
            if (key := read_plaintext_key(argv[flag_position + 1])) is None:
                raise SystemExit("api_key_file: vLLM cannot use hashes: add a key as it is")
            os.environ["VLLM_API_KEY"] = key
        del argv[flag_position : flag_position + 2]
    gpus.rotate_visible_gpus()  # vLLM takes the first GPUs that it sees, so this process's GPUs must come first
    serve_command = [sys.executable, "-P", "-m", "vllm.entrypoints.cli.main", "serve"]
    if is_headless:
        argv.append("--headless")
    else:
        argv += _prepare_drain(argv)
    os.execv(sys.executable, [*serve_command, *argv])


def _prepare_drain(argv: list[str]) -> list[str]:
    """Create the marker file and return the option that makes vLLM drain, if draining is requested and supported."""
    drain_s = os.environ.get(DRAIN_VARIABLE)
    has_timeout_option = any(word.replace("_", "-").startswith("--shutdown-timeout") for word in argv)
    if not drain_s or has_timeout_option or _vllm_release() < FIRST_DRAINING_RELEASE:
        return []
    if marker := os.environ.get(DRAIN_MARKER_VARIABLE):
        Path(marker).touch()
    return ["--shutdown-timeout", drain_s]


def _vllm_release() -> tuple[int, ...]:
    """Return vLLM's major and minor version, or () if it runs from a source tree."""
    try:
        return tuple(map(int, re.findall(r"\d+", metadata.version("vllm"))[:2]))
    except metadata.PackageNotFoundError:
        return ()


if __name__ == "__main__":
    main(sys.argv[1:])
