"""The add-ons, partial downloads and background servers of a release stay usable after an upgrade."""

import fcntl
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from dspark import system
from dspark.app.instances import registry
from dspark.hub.hub import locate
from dspark.process.installation import addons
from tests.compatibility import everyday_state, record_wire
from tests.compatibility.everyday_state import WEIGHTS, WEIGHTS_FILE
from tests.dspark.hub.local_hub import hub  # noqa: F401 (a fixture)

pytestmark = pytest.mark.system

RELEASES = record_wire.RELEASES[5:]
"""The earlier releases stored none of this."""


@pytest.fixture(params=RELEASES)
def release(request, tmp_path, monkeypatch):
    """Return the folder of a release, whose stored state is unpacked in `tmp_path`."""
    folder = Path(__file__).parent / request.param
    subprocess.run(["tar", "xzf", folder / everyday_state.ARCHIVE, "-C", tmp_path], check=True)
    for addon in list(tmp_path.glob("addons/*-cpython-*")):  # the tests may run on another series of Python
        addon.rename(addon.with_name(f"{addon.name.partition('-')[0]}-{sys.implementation.cache_tag}"))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    return folder


def test_addons_are_listed_imported_and_upgraded(release, tmp_path, monkeypatch):
    monkeypatch.setenv("DSPARK_ADDONS", str(tmp_path / "addons"))
    monkeypatch.setattr(sys, "path", list(sys.path))
    assert {name.partition("-")[0] for name in addons.installed()} == set(everyday_state.ADDONS)
    imports = "".join(f", stand_in_{name}" for name in everyday_state.ADDONS)
    subprocess.run([sys.executable, "-c", f"import dspark{imports}"], check=True)

    module = tmp_path / "addons" / "embedded" / "stand_in_embedded.py"
    released_mtime = module.stat().st_mtime
    everyday_state.install_addon("embedded", tmp_path)
    assert module.stat().st_mtime != released_mtime


def test_a_partial_download_resumes(release, hub):  # noqa: F811
    sent_bytes = {}

    def send(request, name, content):
        sent_bytes[name] = len(content)
        request.wfile.write(content)

    everyday_state.offer_model(hub, release / "target")
    hub.send = send
    assert (locate("org/Tiny").download() / WEIGHTS_FILE).read_bytes() == WEIGHTS
    assert sent_bytes[WEIGHTS_FILE] == len(WEIGHTS) // 2


def test_the_log_of_an_ended_background_server_is_shown(release, tmp_path):
    released_lines = json.loads((release / "offered.json").read_text())["background_log"]
    assert everyday_state.run_dspark(tmp_path, "logs").splitlines() == released_lines


def test_a_background_server_that_still_runs_is_found(release, tmp_path):
    """This process stands in for the server: it takes the server's place in the record, and holds its lock."""
    (record_file,) = tmp_path.glob("state/dspark/_servers/*/server.json")
    record = json.loads(record_file.read_text())
    record["process_identity"] = system.identify_process(os.getpid())
    record_file.write_text(json.dumps(record | {"pid": os.getpid()}))
    assert registry.running() == []
    with record_file.with_name("lock").open("r+b") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        (server,) = registry.running()
    assert server.record.url == record["url"]
    assert server.record.target == record["target"]
    assert server.is_ready()
