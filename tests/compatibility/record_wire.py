"""Runs a worker and a verifier as processes, each of a release or of this checkout.

`python -m tests.compatibility.record_wire COMMIT` writes `COMMIT/serving.dspcap`, of the target with an MTP head in
that folder. Worker, verifier and the recorder between them are all of that release.
"""

import json
import os
import re
import subprocess
import sys
import tempfile
from contextlib import ExitStack, contextmanager
from pathlib import Path

import httpx

from tests.conftest import TinyPair

RELEASES_FILE = Path(__file__).with_name("releases.txt")
RELEASES = RELEASES_FILE.read_text().split()
"""The commits of the releases, the oldest first. From the second on, each names a folder beside this file."""
TRIAL_VARIABLE = "DSPARK_TEST_RECORDING"
"""It may hold the absolute path of a trial recording, which the tests then take for the latest release's folder."""
if TRIAL_VARIABLE in os.environ:
    RELEASES.append(os.environ[TRIAL_VARIABLE])
ROOT = Path(__file__).parents[2]
RELEASED = Path(__file__).parent / "0.1.0"
PAIR = TinyPair(RELEASED / "target", RELEASED / "run" / "checkpoint")
MACHINE = ("--target", PAIR.target, "--dtype", "fp32", "--threads", "1", "--slots", "4", "--max-context", "128")
HEAD = Path(__file__).parent / "df77da4" / "head"


def unpack_release(folder, commit):
    """Return a new tree in `folder` with the sources of `commit`. The tree is named after the commit."""
    command = ["git", "archive", f"--prefix={commit}/", commit]
    archive = subprocess.run(command, cwd=ROOT, capture_output=True, check=True)
    subprocess.run(["tar", "x", "-C", folder], input=archive.stdout, check=True)
    return Path(folder, commit)


def environment_for(tree):
    """Return an environment that runs the sources in `tree`. An unpacked release has no compiled code."""
    paths = os.pathsep.join(str(tree / folder) for folder in (".", "proto", "spark", "workers"))
    return os.environ if tree == ROOT else os.environ | {"PYTHONPATH": paths, "DSPARK_NATIVE": "0"}


@contextmanager
def started(tree, *words):
    """Run a command of the sources in `tree`, and yield the address in its ready line."""
    environment = environment_for(tree)
    command = [sys.executable, "-m", "dspark.cli", *words]
    ready = r"^ready: (\S+)" if words[0] == "serve" else r"ready:? (\S+://\S+)"  # `serve` shows its workers' lines too
    with subprocess.Popen(command, cwd=tree, env=environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield next(found[1] for line in process.stdout if (found := re.search(ready, line)))
        finally:
            process.terminate()


def serving_alone(target):
    """Return a context in which this checkout serves `target` without drafts. It yields the URL."""
    return started(ROOT, "serve", target, "--port", "0", "--threads", "1", "--num-speculative-tokens", "0")


def serve(worker_tree, verifier_tree, target=PAIR.target, drafter=PAIR.drafter, capture=None):
    """The answers to a greedy request and to a sampled one. drafter: None for the one that each tree ships."""
    machine, named = ("--target", target, *MACHINE[2:]), ("--drafter", drafter) if drafter else ()
    method = "mtp" if str(drafter).startswith("mtp:") else "dspark"
    speculative = json.dumps({"method": method} | ({"model": str(drafter)} if drafter else {}))
    with ExitStack() as stack:
        worker = ("worker", *machine, *named, "--listen", "tcp://127.0.0.1:0")
        address = stack.enter_context(started(worker_tree, *worker))
        if capture:
            recorder = ("conformance", "capture", "--to", address, "--output", capture)
            address = stack.enter_context(started(worker_tree, *recorder))
        drafting = ("--worker", address, "--speculative-config", speculative, "--draft-deadline-ms", "60000")
        # The first release lacks the option, and always drafts.
        depth = () if verifier_tree.name == RELEASES[0] else ("--fixed-depth",)
        url = stack.enter_context(started(verifier_tree, "spark", *machine, "--port", "0", *drafting, *depth))
        client = stack.enter_context(httpx.Client(base_url=url, timeout=300, trust_env=False))
        body = {"prompt": "hello hello 0", "max_tokens": 12, "ignore_eos": True}
        return [client.post("/v1/completions", json=body | {"temperature": t}).json() for t in (0, 0.7)]


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        release, folder = unpack_release(temporary, sys.argv[1]), Path(__file__).parent / sys.argv[1]
        print(serve(release, release, folder / "head", f"mtp:{folder / 'head'}", folder / "serving.dspcap"))
