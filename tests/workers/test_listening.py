"""Where a worker and the endpoint listen, and what they say when that is not where they were meant to."""

import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from dspark.app.pairing.network import discovery
from dspark.app.serving import connect_hint, default_pair
from dspark.app.serving.endpoints import announce
from dspark.errors import UserError
from dspark.native import step_library
from dspark.startup.settings import HttpOptions
from dspark_proto.transports import Security
from dspark_proto.transports.endpoint import completed
from dspark_workers.server import _listen
from tests.support.settings import worker_settings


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
    _listen(worker_settings(listen, "target", tmp_path, security=Security(psk_file=secret))).close()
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
    announce(HttpOptions(host), "target")
    said = capsys.readouterr().out.splitlines()
    assert [line.startswith("ready: ") for line in said].index(True) == lines - 1


@pytest.mark.skipif(step_library.library() is None, reason="the compiled pass is not built")
@pytest.mark.system
def test_a_worker_on_native_passes_does_without_torch() -> None:
    """Importing it takes longer than all the rest of a start, and 200 MB."""
    script = (
        "import sys\n"
        "from dspark.startup.speculative import EMBEDDED_DRAFTER\n"
        "from dspark_workers.server import build\n"
        "from tests.support.settings import worker_settings\n"
        "build(worker_settings('tcp://127.0.0.1:0', 'embedded', EMBEDDED_DRAFTER, dtype='packed'))\n"
        "print('torch' in sys.modules)"
    )
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=120)
    assert done.stdout.split() == ["False"], done.stderr


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("laptop", "tcp://laptop:7777"),
        ("10.0.0.7:80", "tcp://10.0.0.7:80"),
        ("tcp://10.0.0.7", "tcp://10.0.0.7:7777"),
        ("fd00::7", "tcp://[fd00::7]:7777"),
        ("tls+tcp://[::]", "tls+tcp://[::]:7777"),
        ("ipc://name", "ipc://name"),
        ("tcp://eth0;laptop:80", "tcp://eth0;laptop:80"),
    ],
)
def test_scheme_and_port_may_be_left_out(typed, meant):
    assert completed(typed) == meant


@pytest.mark.parametrize(
    ("typed", "remedy"),
    [
        ("192.0.2.7", "no such address: give one of its own, or 0.0.0.0"),
        ("plain+tcp://192.0.2.7", "no such address: give one of its own, or 0.0.0.0"),
        ("7777", "or 0.0.0.0:7777 for others"),
        ("127.0.0.1:99999", "give a port up to 65535"),
    ],
)
def test_an_address_that_cannot_be_bound_has_a_remedy(typed, remedy):
    with pytest.raises(UserError, match=remedy):
        _listen(worker_settings(completed(typed), "target", None, security=Security(pinned_psk=b"0123456789abcdef")))


def test_a_worker_prints_the_command_for_the_other_side(monkeypatch):
    monkeypatch.setattr(discovery, "local_addresses", lambda: ["172.17.0.1", "192.168.1.7"])

    def command(endpoint, target="org/big", drafter=None):
        settings = worker_settings(endpoint, target, drafter, security=Security(psk_file=Path("/home/me/s")))
        return "".join(connect_hint.lines(settings, endpoint)[1:2]).strip()

    assert command("tcp://127.0.0.1:7777") == ""
    assert command("tcp://0.0.0.0:7777") == "dspark serve org/big --worker 192.168.1.7:7777 --secret-file s"
    assert command("ucx://[fd00::7]:9", default_pair.TARGET, Path("org/small")) == (
        "dspark serve --worker 'ucx://[fd00::7]:9' --drafter org/small --secret-file s"
    )
