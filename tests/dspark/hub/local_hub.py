"""A model hub on loopback. Every repository has the same files."""

import hashlib
import json
import os
import socket
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import unquote

import huggingface_hub
import pytest

COMMIT = "c" * 40


def digest_of(content):
    return hashlib.sha1(b"blob %d\0" % len(content) + content).hexdigest()


def leave_partial_file(hub, name, content):
    """Write what a killed download of org/Tiny's file has left long ago."""
    partial = hub.cache / "models--org--Tiny" / "blobs" / f"{digest_of(hub.files[name])}.dspark.incomplete"
    partial.parent.mkdir(parents=True, exist_ok=True)
    partial.write_bytes(content)
    os.utime(partial, (1, 1))
    return partial


class Hub(BaseHTTPRequestHandler):
    """What a test sets on the server:

    status: of every reply. answer(request): a status and headers in place of the usual reply, or None. sizes: of files
    that go on with zeros. send(request, name, content): writes a file that is downloaded, not read by a range.
    """

    def do_GET(self):
        body = self.do_HEAD()
        self.server.sent.append(len(body))
        if self.name and self.status < 300 and not self.is_part:
            self.server.downloads.append(self.name)
            self.server.send(self, self.name, body)
        else:
            self.wfile.write(body)

    def do_HEAD(self):
        server = self.server
        server.asked.append(self.path)
        self.name = unquote(self.path.partition("/resolve/")[2].partition("/")[2])
        self.is_part = server.has_ranges and not self.headers.get("Range", "-").endswith("-")
        self.status, code = server.status
        self.status, headers = server.answer(self) or (self.status, {"X-Error-Code": code})
        if self.name and self.name not in server.files:
            self.status, headers = 404, {"X-Error-Code": "EntryNotFound"}
        body = b"" if self.status != 200 else self.file(headers) if self.name else self.listing()
        self.send_response(self.status)
        for name, value in (headers | {"X-Repo-Commit": server.commit, "Content-Length": len(body)}).items():
            self.send_header(name, str(value))
        self.end_headers()
        return body

    def file(self, headers):
        content = self.server.files[self.name]
        headers["ETag"], size = digest_of(content), self.server.sizes.get(self.name, len(content))
        if not (self.server.has_ranges and "Range" in self.headers):
            return content
        first, _, last = self.headers["Range"].removeprefix("bytes=").partition("-")
        first, end = int(first), min(size, int(last or size) + 1)
        self.status, headers["Content-Range"] = 206, f"bytes {first}-{end - 1}/{size}"
        return content[first:end].ljust(end - first, b"\0")

    def listing(self):
        sizes = {name: len(content) for name, content in self.server.files.items()} | self.server.sizes
        files = [{"rfilename": n, "size": sizes[n], "blobId": digest_of(c)} for n, c in self.server.files.items()]
        info = {"id": "org/Tiny", "sha": self.server.commit, "siblings": files}
        self.server.edit_listing(info)
        return json.dumps(info).encode()

    def log_message(self, *_):
        pass


def original(folder):
    """Windows' Python has no torch, so `make test-windows` hands it the files."""
    if written := os.environ.get("TINY_TARGET"):
        return Path(written)
    from dspark.random_models.tiny_pair import write_target

    return write_target(folder)


@pytest.fixture
def hub(tmp_path, monkeypatch):
    server = ThreadingHTTPServer(("127.0.0.1", 0), Hub)
    server.files = {file.name: file.read_bytes() for file in original(tmp_path / "original").iterdir()}
    server.asked, server.downloads, server.sizes, server.commit, server.has_ranges = [], [], {}, COMMIT, True
    server.reachable = [server.server_address]
    server.sent = []  # the bytes of each reply
    server.status, server.edit_listing, server.answer = (200, ""), lambda info: None, lambda request: None
    server.send = lambda request, name, content: request.wfile.write(content)
    server.endpoint, server.cache = f"http://127.0.0.1:{server.server_port}", tmp_path / "cache"

    def only_this_hub(address, *rest, connect=socket.create_connection, **options):
        if address not in server.reachable:
            pytest.fail(f"the client tried {address}")
        return connect(address, *rest, **options)

    huggingface_hub.close_session()
    monkeypatch.setattr(socket, "create_connection", only_this_hub)
    settings = {
        "HF_HUB_CACHE": str(server.cache),
        "HF_ASSETS_CACHE": str(tmp_path / "assets"),
        "HF_TOKEN_PATH": str(tmp_path / "token"),
        "HF_HUB_DISABLE_TELEMETRY": "1",
        "HF_HUB_OFFLINE": "",
    }
    for name, value in settings.items():
        monkeypatch.setattr(huggingface_hub.constants, name, value)
        monkeypatch.setenv(name, value)  # for the process of a download
    monkeypatch.setenv("HF_ENDPOINT", server.endpoint)
    monkeypatch.setenv("HF_XET_CACHE", str(tmp_path / "xet"))
    monkeypatch.delenv("HF_TOKEN", raising=False)
    monkeypatch.setattr(huggingface_hub.constants, "ENDPOINT", server.endpoint)
    template = server.endpoint + "/{repo_id}/resolve/{revision}/{filename}"
    monkeypatch.setattr(huggingface_hub.constants, "HUGGINGFACE_CO_URL_TEMPLATE", template)
    threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
    yield server
    server.shutdown()
    server.server_close()
