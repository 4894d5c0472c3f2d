"""Downloads by the real client, in the caller's thread and in a process; the hub is the one on loopback."""

import fnmatch
import hashlib
import json
import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock

import huggingface_hub
import psutil
import pytest
from filelock import FileLock, Timeout
from rich.progress import Progress

from dspark.hub import cache_digests, download, file_streams, hub_api
from dspark.hub.hub import locate
from dspark.models.config import ModelConfigError
from dspark.models.files.weight_files import INDEX, SINGLE
from dspark.targets.outline import open_outline
from tests.dspark.hub.local_hub import Hub, digest_of, leave_partial_file
from tests.support.processes import wait_until

SHARDS = {"1.safetensors": b"1" * 1000, "2.safetensors": bytes(range(256)) * (3 << 12)}
PATIENCE_S = 120
LIMITED = 429, {"RateLimit": '"resolvers";r=0;t=200', "RateLimit-Policy": '"fixed window";"resolvers";q=9;w=300'}


@pytest.fixture
def sharded(hub, monkeypatch):
    del hub.files[SINGLE]
    hub.files |= SHARDS | {INDEX: json.dumps({"weight_map": dict(zip("ab", SHARDS, strict=True))}).encode()}
    monkeypatch.setattr(download, "IN_THREAD_MAX_BYTES", 1 << 20)
    return hub


@pytest.fixture
def waits(monkeypatch):
    waited = []
    for module in ("huggingface_hub.utils._http", "dspark.hub.resumable"):
        monkeypatch.setattr(f"{module}.time", SimpleNamespace(sleep=waited.append))
    return waited


@pytest.fixture
def shown(monkeypatch):
    """The bytes that the bar has shown."""
    counts = []
    monkeypatch.setattr(Progress, "update", lambda *_, completed: counts.append(completed))
    return counts


def partial_files(hub):
    return find_files(hub, "*.incomplete")


def find_files(hub, pattern):
    """Search the cache, also during a download. `Path.rglob` fails if one of its temporary folders vanishes."""
    return [Path(folder, name) for folder, _, names in os.walk(hub.cache) for name in fnmatch.filter(names, pattern)]


def is_sound(hub):
    return not hub.cache.exists() or not huggingface_hub.scan_cache_dir(hub.cache).warnings


@pytest.mark.system
def test_shards_come_at_once_under_one_bar_and_a_wait_is_shown(sharded, shown, capsys):
    together, busy = threading.Barrier(2, timeout=PATIENCE_S), [(429, {"Retry-After": 0})]

    def send(request, name, content):
        if name in SHARDS:
            together.wait()
        request.wfile.write(content[: 2 << 20])
        if name == "2.safetensors":  # the bar samples the progress
            wait_until(lambda: any(count >= 1 << 20 for count in shown), PATIENCE_S)
        request.wfile.write(content[2 << 20 :])

    sharded.send = send
    sharded.answer = lambda request: (
        busy.pop() if busy and request.name in SHARDS and request.command == "GET" else None
    )
    folder = locate("org/Tiny").download()
    assert {name: (folder / name).read_bytes() for name in SHARDS} == SHARDS
    assert (shown[-1], any(1 << 20 <= count < 3 << 20 for count in shown)) == (sum(map(len, SHARDS.values())), True)
    assert "Rate limited" in capsys.readouterr().err


@pytest.mark.system
def test_the_failure_of_the_process_is_explained_and_keeps_what_is_whole(sharded):
    gated = 403, {"X-Error-Code": "GatedRepo"}
    sharded.answer = lambda request: gated if request.name == "2.safetensors" else None
    with pytest.raises(ModelConfigError, match="it is gated: accept"):
        locate("org/Tiny").download()
    assert [file.name for file in sharded.cache.rglob("*.safetensors")] == ["1.safetensors"]


@pytest.mark.system
@pytest.mark.parametrize("stop", ["Ctrl-C", pytest.param("kill", marks=pytest.mark.slow)])
def test_a_download_ends_with_its_parent_and_is_resumed(sharded, stop, monkeypatch):
    released = threading.Event()

    def send(request, name, content):
        request.wfile.write(content[: 2 << 20])
        if name == "2.safetensors":
            released.wait(PATIENCE_S)

    usual, sharded.send = sharded.send, send
    program = (
        "import signal; from dspark.hub import download, hub_api; download.IN_THREAD_MAX_BYTES = 0;"
        "signal.signal(signal.SIGINT, signal.default_int_handler);"
        f"download.fetch(hub_api.listing('org/Tiny'), {list(SHARDS)})"
    )
    with subprocess.Popen([sys.executable, "-c", program], stderr=subprocess.PIPE, start_new_session=True) as parent:
        try:
            wait_until(lambda: find_files(sharded, "1.safetensors"), PATIENCE_S)
            wait_until(lambda: any(file.stat().st_size for file in partial_files(sharded)), PATIENCE_S)
            (child,) = psutil.Process(parent.pid).children()
            os.killpg(parent.pid, signal.SIGINT) if stop == "Ctrl-C" else parent.kill()
            said = parent.communicate(timeout=PATIENCE_S)[1].decode()
            wait_until(lambda: not psutil.pid_exists(child.pid) or child.status() == psutil.STATUS_ZOMBIE, PATIENCE_S)
        finally:
            parent.kill()
            released.set()
    assert ("the download is stopped" in said) == (stop == "Ctrl-C")
    (kept_bytes,) = (file.stat().st_size for file in partial_files(sharded))
    sharded.send, sharded.downloads = usual, []
    monkeypatch.setattr(download, "IN_THREAD_MAX_BYTES", 1 << 30)
    download.fetch(hub_api.listing("org/Tiny"), list(SHARDS))
    assert sharded.downloads == ["2.safetensors"]
    assert sharded.sent[-1] == len(SHARDS["2.safetensors"]) - kept_bytes


class XetHub(Hub):
    """Has the second shard in Xet's store only: in one block, of chunks that are not compressed."""

    CONTENT, HASH, CHUNK = SHARDS["2.safetensors"], "ab" * 32, 1 << 16

    def file(self, headers):
        if self.name == "2.safetensors":
            headers |= {"X-Xet-Hash": self.HASH, "X-Xet-Refresh-Route": f"{self.server.endpoint}/xet/token"}
        return super().file(headers)

    def do_GET(self):
        if not self.path.startswith("/xet/"):
            return super().do_GET()
        self.server.asked.append(self.path)
        if "reconstructions" in self.path:
            self.server.xet_start = int(self.headers.get("Range", "0-").removeprefix("bytes=").partition("-")[0])
        skipped_chunks, offset = divmod(self.server.xet_start, self.CHUNK)
        chunks = len(self.CONTENT) // self.CHUNK - skipped_chunks
        head = (b"\0" + self.CHUNK.to_bytes(3, "little")) * 2
        block, span = (head + self.CONTENT[: self.CHUNK]) * chunks, {"start": 0, "end": chunks}
        place = {"range": span, "url": f"{self.server.endpoint}/xet/block"}
        plan = {
            "offset_into_first_range": offset,
            "terms": [{"hash": self.HASH, "unpacked_length": chunks * self.CHUNK, "range": span}],
            "fetch_info": {self.HASH: [place | {"url_range": {"start": 0, "end": len(block) - 1}}]},
        }
        token = {"casUrl": f"{self.server.endpoint}/xet", "accessToken": "none", "exp": 1 << 32}
        bodies = {
            "/xet/token": json.dumps(token),
            "/xet/block": block,
            f"/xet/v1/reconstructions/{self.HASH}": json.dumps(plan),
        }
        body = bodies.get(self.path, b"")
        self.send_response(200 if body else 404)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        return self.wfile.write(body if isinstance(body, bytes) else body.encode())


@pytest.mark.system
@pytest.mark.parametrize("kept_bytes", [pytest.param(0, marks=pytest.mark.slow), 1_000_001])
def test_xet_brings_the_missing_bytes(sharded, shown, monkeypatch, kept_bytes):
    pytest.importorskip("hf_xet")
    sharded.RequestHandlerClass = XetHub
    sharded.xet_start = 0
    leave_partial_file(sharded, "2.safetensors", XetHub.CONTENT[:kept_bytes])
    monkeypatch.delenv("HF_HUB_DISABLE_XET", raising=False)
    assert (locate("org/Tiny").download() / "2.safetensors").read_bytes() == XetHub.CONTENT
    assert ("/xet/block" in sharded.asked, "2.safetensors" in sharded.downloads) == (True, False)
    assert shown[-1] == sum(map(len, SHARDS.values()))
    assert sharded.xet_start == kept_bytes


def test_http_takes_over_where_xet_has_failed(sharded, monkeypatch, capsys):
    def fail_midway(metadata, offset):
        yield XetHub.CONTENT[:1001]
        raise RuntimeError("blocked")

    sharded.RequestHandlerClass = XetHub
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_DISABLE_XET", False)
    monkeypatch.setattr(file_streams, "_stream_xet", fail_midway)
    url = huggingface_hub.hf_hub_url("org/Tiny", "2.safetensors")
    chunks = file_streams.stream(url, huggingface_hub.get_hf_file_metadata(url), 0, allows_xet=True)
    assert b"".join(chunk for _, chunk in chunks) == XetHub.CONTENT
    assert sharded.sent == [len(XetHub.CONTENT) - 1001]
    assert "Xet has failed (blocked)" in capsys.readouterr().err


def test_all_files_share_one_xet_session(hub, monkeypatch, request):
    xet = MagicMock()
    monkeypatch.setitem(sys.modules, "hf_xet", xet)
    request.addfinalizer(lambda: file_streams._xet_session.cache_clear())
    for _ in range(2):
        list(file_streams._stream_xet(MagicMock(), 0))
    assert xet.XetSession.call_count == 1


def test_a_repository_in_gits_sha256_format_is_downloaded_and_checked(hub, monkeypatch):
    def object_id(content):
        return hashlib.sha256(b"blob %d\0" % len(content) + content).hexdigest()

    monkeypatch.setattr("tests.dspark.hub.local_hub.digest_of", object_id)
    hub.commit = "c" * 64
    config = locate("org/Tiny").download() / "config.json"
    assert config.read_bytes() == hub.files["config.json"]
    config.write_text("{}")
    assert not cache_digests.matches(config, cache_digests.recorded_digest(config))


@pytest.mark.parametrize("path", ["/api/", SINGLE])
def test_a_rate_limit_is_waited_out(hub, waits, path):
    hub.answer = lambda request: LIMITED if path in request.path and sum(waits) < 200 else None
    assert (locate("org/Tiny").download() / SINGLE).is_file()


def test_a_limit_that_lasts_is_named_with_its_wait(hub, waits):
    hub.answer = lambda request: LIMITED
    with pytest.raises(ModelConfigError, match=r"still limits requests .*Retry after 200 seconds.*start again later"):
        locate("org/Tiny").download()


@pytest.mark.parametrize("path", ["/api/", SINGLE])
def test_a_busy_server_is_asked_again(hub, waits, path):
    busy = [(503, {})] * 2
    hub.answer = lambda request: busy.pop() if busy and path in request.path and request.command == "GET" else None
    assert ((locate("org/Tiny").download() / SINGLE).is_file(), busy) == (True, [])


def test_the_lock_is_the_one_that_other_tools_take(hub):
    lock = hub.cache / ".locks" / "models--org--Tiny" / f"{digest_of(hub.files[SINGLE])}.lock"
    held = []

    def send(request, name, content):
        try:
            with FileLock(lock, timeout=0):
                pass
        except Timeout:
            held.append(name)
        request.wfile.write(content)

    hub.send = send
    locate("org/Tiny").download()
    assert held == [SINGLE]


def test_ranks_that_start_together_download_a_file_once(hub):
    hub.downloads.clear()
    listed, together = hub_api.listing("org/Tiny"), threading.Barrier(3, timeout=PATIENCE_S)
    with ThreadPoolExecutor(3) as ranks:
        (folder,) = set(ranks.map(lambda _: (together.wait(), download.fetch(listed, [SINGLE]))[1], range(3)))
    assert (hub.downloads, (folder / SINGLE).read_bytes()) == ([SINGLE], hub.files[SINGLE])


@pytest.mark.parametrize("opened", [locate, open_outline])
def test_a_gated_model_leaves_the_cache_sound(hub, opened):
    hub.answer = lambda request: (401, {"X-Error-Code": "GatedRepo"}) if request.name else None
    with pytest.raises(ModelConfigError, match="it is gated"):
        opened("org/Tiny")
    assert (is_sound(hub), partial_files(hub)) == (True, [])


def test_partial_files_that_nobody_writes_are_deleted(hub):
    blobs = hub_api.folder_of("org/Tiny") / "blobs"
    blobs.mkdir(parents=True)
    for name in ("a", "a.dspark.incomplete", "b.12345678.incomplete", "locked.12345678.incomplete", "c.incomplete"):
        (blobs / name).touch()
        os.utime(blobs / name, (1, 1))
    with FileLock(hub.cache / ".locks" / blobs.parent.name / "locked.lock"):
        locate("org/Tiny").download()
    assert sorted(file.name for file in partial_files(hub)) == ["c.incomplete", "locked.12345678.incomplete"]


@pytest.mark.parametrize("has_links", [True, False])
def test_wrong_bytes_do_not_stay_in_the_cache(hub, monkeypatch, has_links):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_DISABLE_SYMLINKS", not has_links)
    usual = hub.send
    hub.send = lambda request, name, content: usual(request, name, bytes(len(content)) if name == SINGLE else content)
    with pytest.raises(ModelConfigError, match="wrong digest"):
        locate("org/Tiny").download()
    hub.send = usual
    assert is_sound(hub)
    file = locate("org/Tiny").download() / SINGLE
    assert (file.is_symlink(), file.read_bytes()) == (has_links, hub.files[SINGLE])


def test_a_damaged_file_of_another_commit_is_not_taken_over(hub):
    (locate("org/Tiny").download() / SINGLE).write_bytes(b"cut")
    hub.commit = "d" * 40
    assert (download.fetch(hub_api.listing("org/Tiny"), [SINGLE]) / SINGLE).read_bytes() == hub.files[SINGLE]


def test_a_mirror_may_name_a_large_file_by_its_pointer(hub, monkeypatch):
    monkeypatch.setattr(cache_digests, "MAX_NON_LFS_BYTES", 100_000)
    monkeypatch.setattr("tests.dspark.hub.local_hub.digest_of", lambda _: hashlib.sha1(b"a pointer").hexdigest())
    file = download.fetch(hub_api.listing("org/Tiny"), [SINGLE]) / SINGLE
    assert (file.read_bytes(), cache_digests.recorded_digest(file)) == (hub.files[SINGLE], None)


@pytest.mark.parametrize("size", [0, 5])
def test_the_bar_counts_bytes_only_where_the_hub_tells_sizes(monkeypatch, capsys, size):
    monkeypatch.setenv("TTY_COMPATIBLE", "1")
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setenv("TERM", "xterm")
    with download._bar_for_files([hub_api.HubFile(SINGLE, size, "")]):
        pass
    bar = capsys.readouterr().err
    assert ("bytes" in bar, "0:00:" in bar) == (bool(size), not size)
