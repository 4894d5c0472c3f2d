"""Where a worker and the endpoint listen, and what they say when that is not where they were meant to."""

from __future__ import annotations

import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from dspark.app.endpoints import announce
from dspark.app.settings import Http
from dspark.native import step_library
from dspark_proto.transports import Security
from dspark_workers.server import WorkerSettings, _listen


@pytest.mark.parametrize(
    ("host", "found", "warned"),
    [("worker.lan", "127.0.1.1", True), ("worker.lan", "0.0.0.0", False), ("127.0.0.1", "127.0.0.1", False)],
)
def test_a_host_name_that_is_loopback_on_its_own_machine_is_said(
    host: str,
    found: str,
    warned: bool,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    def look_up(name: str, port: int, *_: Any, **__: Any) -> list[Any]:
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (found, port))]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    secret = tmp_path / "secret"
    secret.touch(0o600)
    secret.write_text("0123456789abcdef")
    listen = f"plain+tcp://{host}:0"
    _listen(WorkerSettings(listen, "target", tmp_path, security=Security(psk_file=secret))).close()
    messages = [record.getMessage() for record in caplog.records]
    assert len(messages) == warned
    assert all(listen in text and "0.0.0.0" in text for text in messages)


@pytest.mark.parametrize(
    ("host", "found", "lines"), [("spark.lan", "127.0.1.1", 2), ("::1", "::1", 1), ("", "0.0.0.0", 1)]
)
def test_the_endpoint_says_it_too(
    host: str, found: str, lines: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    answer = [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (found, 8000))]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: answer)
    announce(Http(host), "target")
    said = capsys.readouterr().out.splitlines()
    assert [line.startswith("ready: ") for line in said].index(True) == lines - 1


@pytest.mark.skipif(step_library.library() is None, reason="the compiled pass is not built")
@pytest.mark.system
def test_a_worker_on_native_passes_does_without_torch() -> None:
    """Importing it takes longer than all the rest of a start, and 200 MB."""
    script = (
        "import sys\n"
        "from dspark.startup.speculative import EMBEDDED_DRAFTER\n"
        "from dspark_workers.server import WorkerSettings, build\n"
        "build(WorkerSettings('tcp://127.0.0.1:0', 'embedded', EMBEDDED_DRAFTER, dtype='packed'))\n"
        "print('torch' in sys.modules)"
    )
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=120)
    assert done.stdout.split() == ["False"], done.stderr
