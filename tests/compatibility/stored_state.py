"""Runs servers that keep state across restarts: pairings and remembered answers.

`record.py` runs these functions on an empty folder, and archives what the release leaves there as `stored.zip`. The
tests run them again on that archive, whose keys and secrets were made for it alone.

Everything listens on loopback, where nothing is announced by mDNS.
"""

import json
import os
import shutil
import tempfile
from contextlib import ExitStack, closing, contextmanager
from unittest.mock import patch

import httpx
from typer.testing import CliRunner

from dspark.app.cli import app
from dspark.app.pairing.compute.layer_files import LayerFiles
from dspark.app.pairing.network.store import PairingStore
from dspark.drafters.answers.folder import AnswerFile, identify_target
from dspark.drafters.answers.memory import AnswerMemory
from dspark.process.access import status_token
from dspark.targets.checkpoint_line import in_line
from dspark.targets.source import open_target
from tests.compatibility.record_wire import ROOT, environment_for, started
from tests.dspark.app.pairing.conftest import free_place
from tests.support.processes import child

SERVER_OPTIONS = ("--port", "0", "--threads", "1", "--fixed-depth", "--draft-deadline-ms", "60000")
REQUEST = {"prompt": "hello", "max_tokens": 48, "ignore_eos": True, "temperature": 0, "cache_salt": "a scope"}


def unpack(archive, folder):
    """Unpack the archive with the private permissions that dspark demands, which a ZIP file does not restore."""
    shutil.unpack_archive(archive, folder)
    for path in folder.rglob("*"):
        path.chmod(0o700 if path.is_dir() else 0o600)
    return folder


def complete(url):
    return httpx.post(f"{url}/v1/completions", json=REQUEST, timeout=120, trust_env=False).raise_for_status().json()


@contextmanager
def joined_server(folder, pair, *, invite, host_tree=ROOT, guest_tree=ROOT):
    """Yield the URL of a server whose only drafter is a `dspark join`. Without `invite`, the two are paired already."""

    def start(machine, tree, *words):
        variables = {
            "DSPARK_PAIRINGS": str(folder / machine),
            "HF_ASSETS_CACHE": str(folder / "assets"),
            "HF_HUB_OFFLINE": "1",
            "PYTHONSAFEPATH": "1",  # or the working directory would take precedence over `tree`
        }
        with patch.dict(os.environ, environment_for(tree) | variables):
            return processes.enter_context(child(*words))

    for note in folder.glob("guest/*.note"):
        note.unlink()  # it has the host's earlier port, which may be another program's by now
    address = str(free_place())
    serve = ["serve", str(pair.target), "--drafter", str(pair.drafter), "--workers", "0", "--join-listen", address]
    if invite:
        serve.append("--invite")
    with ExitStack() as processes:
        host = start("host", host_tree, *serve, *SERVER_OPTIONS)
        url = host.wait_for(r"ready: (\S+)")
        code = [host.wait_for(r"dspark join \S+ (\S+)")] if invite else []
        start("guest", guest_tree, "join", address, *code, "--threads", "1")
        host.wait_for(r"worker (\S+) joined")
        yield url


def downloaded_tasks(folder):
    """Return the names of the guest's cached downloads. Each is a digest of the files that the host has offered."""
    return sorted(os.listdir(folder / "assets" / "dspark" / "joined"))


def describe_stage_download(target):
    """Return the pieces that a guest with the second layer downloads. It finds them on its disk by their digests."""
    with tempfile.TemporaryDirectory() as assets, patch("huggingface_hub.constants.HF_ASSETS_CACHE", assets):
        task = LayerFiles(open_target(str(target))).build_task(range(1, 2))
    return {
        file.name: [f"{piece.offset} {piece.size} {piece.digest.hex()}" for piece in file.pieces]
        for file in task.target_files
    }


def read_pairings(folder):
    """Return each machine's pairings, as it reads them and as `dspark pairings --json` lists them."""
    found = {}
    for machine in ("host", "guest"):
        listing = CliRunner().invoke(app, ["pairings", "--json"], env={"DSPARK_PAIRINGS": str(folder / machine)})
        pairings = [
            pairing.model_dump(mode="json", by_alias=True) for pairing in PairingStore(folder / machine).pairings()
        ]
        found[machine] = {"read": pairings, "listed": json.loads(listing.stdout)}
    return found


def remember_an_answer(folder, pair):
    """Answer one request with a server and a worker that remember their answers in the folder."""
    remembering = ("--drafter", pair.drafter, "--answers-folder", folder / "answers")
    with started(ROOT, "serve", pair.target, *remembering, *SERVER_OPTIONS) as url:
        complete(url)


def read_answers(folder, pair):
    """Return the secret and each scope's tokens, for the verifier's file and the worker's."""
    identity = open_target(str(pair.target)).identity()
    found = {}
    for role in ("verifier", "worker"):
        memory = AnswerMemory()
        with closing(AnswerFile(folder / "answers", role, identity, memory)) as file:
            scopes = {str(scope): " ".join(map(str, tokens)) for scope, tokens in memory.contents()}
            found[role] = {"secret": file.secret.hex(), "scopes": scopes}
    return found


def describe_checkpoint_line(target):
    """Return the name under which the handshake knows a line of checkpoints, and that of its remembered answers."""
    source = open_target(str(target))
    return [in_line(source, "run-7").identity(), identify_target(source, "run-7")]


def derive_status_token():
    """Return the token of a fixed secret. Routers and replicas of different releases must derive the same."""
    return status_token.derive("a router's secret")
