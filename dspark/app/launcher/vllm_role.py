"""`vllm serve` with the same command line on every node, and with its API key from a file instead of an argument."""

from __future__ import annotations

import os
import sys

from dspark.app.launcher import gpus
from dspark.app.launcher.probes import clear_key


def main(words: list[str]) -> None:
    headless = "--node-rank" in words and words[words.index("--node-rank") + 1] != "0"
    if "--api-key-file" in words:
        at = words.index("--api-key-file")
        if not headless:
            if (key := clear_key(words[at + 1])) is None:
                raise SystemExit("api_key_file: vLLM cannot use hashes: add a key as it is")
            os.environ["VLLM_API_KEY"] = key
        del words[at : at + 2]
    gpus.rotate_visible_gpus()
    serve = [sys.executable, "-P", "-m", "vllm.entrypoints.cli.main", "serve"]
    if headless:
        words.append("--headless")
    os.execv(sys.executable, [*serve, *words])


if __name__ == "__main__":
    main(sys.argv[1:])
