"""Downloads that are interrupted in every way, with the bytes counted at the mock hub. `-s` prints the counts."""

import errno
import os
import random
import select
import signal
import socket
import subprocess
import sys
import threading
from contextlib import nullcontext, suppress
from socketserver import StreamRequestHandler, ThreadingTCPServer
from types import SimpleNamespace

import huggingface_hub
import psutil
import pytest

from dspark.hub import download, file_streams, hub_api, hub_cache, resumable
from dspark.hub.hub import locate
from dspark.models.config import ModelConfigError
from dspark.models.files.weight_files import SINGLE
from tests.dspark.hub.local_hub import leave_partial_file

PATIENCE_S = 120
CHUNK_BYTES = 1 << 16


@pytest.fixture
def pauses(monkeypatch):
    seconds = []
    monkeypatch.setattr(resumable, "time", SimpleNamespace(sleep=seconds.append))
    return seconds


def fetch():
    return (locate("org/Tiny").download() / SINGLE).read_bytes()


def interrupt_halfway(hub, interrupt):
    """Call `interrupt` once when half of the weights are sent. Return a list that gets the size of each write."""
    written = []
    pending = [interrupt]

    def send(request, name, content):
        if name != SINGLE:
            request.wfile.write(content)
            return
        request.connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, CHUNK_BYTES)
        with suppress(OSError):
            for start in range(0, len(content), CHUNK_BYTES):
                if pending and start >= len(content) / 2:
                    pending.pop()()
                    return
                chunk = content[start : start + CHUNK_BYTES]
                written.append(len(chunk))  # first, since the download can end before this thread runs again
                request.wfile.write(chunk)

    hub.send = send
    return written


@pytest.mark.slow
@pytest.mark.parametrize("how", ["Ctrl-C", "kill -9", "kill -9 of all processes"])
def test_a_pull_that_is_killed_at_full_speed_repeats_only_the_bytes_in_flight(hub, how):
    weights = hub.files[SINGLE] = random.Random(0).randbytes(10_000_000) * 20
    command = [sys.executable, "-m", "dspark.cli", "pull", "org/Tiny", "--no-check"]

    def kill():
        children = psutil.Process(first.pid).children()
        send_signal = os.kill if how == "kill -9" else os.killpg
        send_signal(first.pid, signal.SIGINT if how == "Ctrl-C" else signal.SIGKILL)
        psutil.wait_procs(children, PATIENCE_S)

    written = interrupt_halfway(hub, kill)
    first = subprocess.Popen(
        command, start_new_session=True, preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL)
    )
    assert first.wait(PATIENCE_S) != 0
    second = subprocess.run(command, capture_output=True, text=True, check=True, timeout=PATIENCE_S)
    repeated_bytes = sum(written) - len(weights)
    print(f"{how}: {repeated_bytes:,} of {len(weights):,} bytes were sent twice")
    assert "resuming the download" in second.stderr
    assert repeated_bytes <= len(weights) / 10
    assert fetch() == weights


@pytest.mark.parametrize("symptom", ["reset", "502"])
@pytest.mark.parametrize("outage_s", [600, 2 * resumable.MAX_OUTAGE_S])
def test_an_outage_repeats_no_byte(hub, pauses, outage_s, symptom, monkeypatch, capsys):
    def answer(request):
        if sum(pauses) >= outage_s:
            return None
        if symptom == "reset":
            raise ConnectionResetError
        return 502, {}

    monkeypatch.setattr(resumable, "_MAX_PAUSE_S", 200)
    hub.handle_error = lambda *_: None
    written = interrupt_halfway(hub, lambda: setattr(hub, "answer", answer))
    if outage_s > resumable.MAX_OUTAGE_S:
        with pytest.raises(ModelConfigError, match=r"stayed down.*again to resume"):
            fetch()
        pauses.append(outage_s)
    assert fetch() == hub.files[SINGLE]
    assert sum(written) == len(hub.files[SINGLE])
    assert capsys.readouterr().err.count("is interrupted") == 1


def test_a_file_server_that_never_answers_is_not_waited_for(hub, pauses):
    hub.answer = lambda request: (502, {}) if request.name == SINGLE else None
    with pytest.raises(ModelConfigError, match="the download failed"):
        fetch()
    assert sum(pauses) == resumable.MAX_FIRST_WAIT_S


def test_a_mirror_that_always_starts_over_is_given_up(hub, pauses, monkeypatch):
    monkeypatch.setattr(resumable, "MAX_OUTAGE_S", 20)
    hub.has_ranges = False
    hub.send = lambda request, name, content: request.wfile.write(content[:1000] if name == SINGLE else content)
    with pytest.raises(ModelConfigError, match="stayed down"):
        fetch()


def refuse_weights(hub, times):
    refusals = iter([(403, {})] * times)
    hub.answer = lambda request: next(refusals, None) if (request.command, request.name) == ("GET", SINGLE) else None


def test_a_refused_url_is_asked_for_again(hub, pauses):
    refuse_weights(hub, times=2)
    assert locate("org/Tiny").headers()
    refuse_weights(hub, times=2)
    assert fetch() == hub.files[SINGLE]


def test_a_lasting_refusal_ends_soon_and_the_same_command_resumes(hub, pauses):
    written = interrupt_halfway(hub, lambda: refuse_weights(hub, times=hub_api.MAX_REFUSED_URLS))
    with pytest.raises(ModelConfigError, match=r"403.*again to resume"):
        fetch()
    assert fetch() == hub.files[SINGLE]
    assert sum(written) == len(hub.files[SINGLE])


@pytest.mark.parametrize("kept_bytes", [0, 12345])
@pytest.mark.parametrize("has_ranges", [True, False])
def test_a_very_large_file_is_asked_for_in_bounded_ranges(hub, monkeypatch, kept_bytes, has_ranges):
    def answer(request):
        is_unbounded = request.headers.get("Range", "-").endswith("-")
        return (400, {}) if is_unbounded and (request.command, request.name) == ("GET", SINGLE) else None

    monkeypatch.setattr(file_streams, "MAX_REQUEST_BYTES", 200_000)
    located = locate("org/Tiny")
    hub.answer = answer
    hub.has_ranges = has_ranges
    hub.sent.clear()
    weights = hub.files[SINGLE]
    leave_partial_file(hub, SINGLE, weights[:kept_bytes])
    assert (located.download() / SINGLE).read_bytes() == weights
    assert hub.sent == ([*[200_000] * 3, len(weights) - 600_000 - kept_bytes] if has_ranges else [len(weights)])


LEFTOVERS = {
    "empty": lambda weights: b"",
    "a prefix": lambda weights: weights[:12345],
    "whole": lambda weights: weights,
    "zeroed by a power cut": lambda weights: bytes(12345),
    "too long": lambda weights: weights + b"x",
}


@pytest.mark.parametrize("has_ranges", [True, False])
@pytest.mark.parametrize("leftover", LEFTOVERS)
def test_any_partial_file_leads_to_the_right_file_in_the_clients_layout(hub, leftover, has_ranges):
    hub.has_ranges = has_ranges
    partial = leave_partial_file(hub, SINGLE, LEFTOVERS[leftover](hub.files[SINGLE]))
    assert fetch() == hub.files[SINGLE]
    assert not partial.exists()
    assert not huggingface_hub.scan_cache_dir(hub.cache).warnings
    hub.downloads.clear()
    huggingface_hub.hf_hub_download("org/Tiny", SINGLE)
    assert hub.downloads == []


def test_two_writers_do_no_harm_where_locks_have_no_effect(hub, monkeypatch):
    monkeypatch.setattr(hub_cache, "lock_blob", lambda *_, **__: nullcontext())
    listed = hub_api.listing("org/Tiny")
    usual = hub.send

    def send(request, name, content):
        hub.send = usual
        request.wfile.write(content[:100_000])
        download.fetch(listed, [SINGLE])
        request.wfile.write(content[100_000:])

    hub.send = send
    assert (download.fetch(listed, [SINGLE]) / SINGLE).read_bytes() == hub.files[SINGLE]


@pytest.mark.parametrize("lists_digests", [True, False])
def test_only_the_missing_bytes_need_disk_space(hub, monkeypatch, capsys, lists_digests):
    if not lists_digests:
        hub.edit_listing = lambda info: [entry.pop("blobId") for entry in info["siblings"]]
    located = locate("org/Tiny")
    leave_partial_file(hub, SINGLE, hub.files[SINGLE][:-100])
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=100))
    located.download()
    assert hub.sent[-1] == 100
    assert "resuming the download" in capsys.readouterr().err


def test_a_disk_that_fills_up_is_not_left_full(hub, monkeypatch):
    def stream(*_, **__):
        yield 0, b"some"
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(file_streams, "stream", stream)
    with pytest.raises(ModelConfigError, match="is full"):
        fetch()
    assert not list(hub.cache.rglob("*.incomplete"))


def test_a_log_gets_lines_of_progress(monkeypatch, capsys):
    monkeypatch.setattr(download, "PLAIN_PROGRESS_S", 0)
    with download.bar(9_000_000) as show:
        show(2_000_000)
    assert "downloaded 2 of 9 MB" in capsys.readouterr().err


class Socks5(StreamRequestHandler):
    """A proxy that relays every connection to the mock hub."""

    def handle(self):
        self.rfile.read(self.rfile.read(2)[1])
        self.wfile.write(b"\5\0")
        self.rfile.read(10)  # CONNECT, with an IPv4 address
        self.wfile.write(b"\5\0\0\1" + bytes(6))
        self.server.connections += 1
        with socket.socket() as hub, suppress(OSError):
            hub.connect(self.server.hub_address)
            peers = {hub: self.connection, self.connection: hub}
            while data := (sender := select.select(list(peers), [], [])[0][0]).recv(CHUNK_BYTES):
                peers[sender].sendall(data)


@pytest.fixture
def proxy(hub, monkeypatch):
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    with ThreadingTCPServer(("127.0.0.1", 0), Socks5) as server:
        server.hub_address = hub.server_address
        server.connections = 0
        hub.reachable = [server.server_address]
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        huggingface_hub.close_session()
        server.shutdown()


@pytest.mark.parametrize(("variable", "scheme"), [("all_proxy", "socks"), ("HTTP_PROXY", "socks5")])
def test_every_request_goes_through_a_socks_proxy(hub, proxy, monkeypatch, variable, scheme):
    monkeypatch.setenv(variable, f"{scheme}://127.0.0.1:{proxy.server_address[1]}/")
    assert fetch() == hub.files[SINGLE]
    assert proxy.connections == len(hub.asked)


def test_an_unusable_proxy_is_named_without_its_password(hub, proxy, monkeypatch):
    monkeypatch.setenv("all_proxy", f"socks4://me:hunter2@127.0.0.1:{proxy.server_address[1]}")
    with pytest.raises(ModelConfigError, match=r"the proxy cannot be used.*socks5://") as raised:
        fetch()
    assert "hunter2" not in str(raised.value)
