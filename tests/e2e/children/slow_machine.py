"""Sends long prompts to a model that gets only a fraction of a core, and counts how often it is taken for hung.

    python -m tests.e2e.children.slow_machine [--target MODEL] [--minutes 10] [--share 0.1]

The model is behind a gateway, so both its own watchdog and its parent's heartbeats are tried, with their defaults. It
loads at full speed, and is then stopped and continued ten times a second, as `cpulimit` does.
"""

import argparse
import json
import random
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import httpx
import psutil

from dspark.hub import hub
from tests.support.processes import child

PERIOD_S = 0.1
PROMPT_TOKENS = 1024


def throttle(processes, share, is_over):
    with suppress(psutil.NoSuchProcess):
        while not is_over.is_set():
            for process in processes:
                process.suspend()
            time.sleep((1 - share) * PERIOD_S)
            for process in processes:
                process.resume()
            time.sleep(share * PERIOD_S)


def prefill(client, tokens):
    """Send a prompt that no cache has, and return the answer's status."""
    prompt = [random.randrange(100, 1000) for _ in range(tokens)]
    return client.post("/v1/completions", json={"model": "slow", "prompt": prompt, "max_tokens": 1}).status_code


def measure(client, processes, minutes, share):
    """Return the statuses of the prompts that were sent within the time, and print the time of each."""
    statuses = []
    is_over = threading.Event()
    with ThreadPoolExecutor() as pool:
        pool.submit(throttle, processes, share, is_over)
        try:
            end_s = time.monotonic() + 60 * minutes
            while (started_s := time.monotonic()) < end_s:
                statuses.append(prefill(client, PROMPT_TOKENS))
                print(f"{PROMPT_TOKENS} tokens: status {statuses[-1]} after {time.monotonic() - started_s:.0f} s")
        finally:
            is_over.set()
    return statuses


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--target", default="HuggingFaceTB/SmolLM2-1.7B-Instruct")
    parser.add_argument("--minutes", type=float, default=10)
    parser.add_argument("--share", type=float, default=0.1)
    given = parser.parse_args()
    hub.locate(given.target).download()
    with tempfile.TemporaryDirectory() as folder:
        config = Path(folder, "config.json")
        config.write_text(json.dumps({"models": {"slow": {"target": given.target}}}))
        with child("serve", "--port=0", "--threads=1", "--max-context=2048", f"--config={config}") as gateway:
            url = gateway.wait_for(r"^ready: (\S+)")
            with httpx.Client(base_url=url, trust_env=False, timeout=None) as client:
                assert prefill(client, 1) == 200, gateway.lines
                processes = psutil.Process(gateway.process.pid).children(recursive=True)
                statuses = measure(client, processes, given.minutes, given.share)
                loads = client.get("/v1/models/slow").json()["status"]["loads"]
    alarms = [line for line in gateway.lines if "no progress" in line or "frozen" in line]
    print(f"{len(statuses)} prompts, {len(alarms)} false alarms, {loads} load", *alarms, sep="\n")
    raise SystemExit(0 if set(statuses) == {200} and not alarms and loads == 1 else 1)


if __name__ == "__main__":
    main()
