"""A model hub on loopback."""

import hashlib
import json
import socket
import threading
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import huggingface_hub
import pytest

from dspark.lab.proof.tiny_pair import write_target

COMMIT = "c" * 40


class Hub(BaseHTTPRequestHandler):
    def do_GET(self):
        self.wfile.write(self.do_HEAD())

    def do_HEAD(self):
        self.server.asked.append(self.path)
        files = self.server.files
        listing = [
            {"type": "file", "path": n, "rfilename": n, "size": len(files[n])}
            | dict.fromkeys(("oid", "blobId"), self.etag(files[n]))
            for n in files
        ]
        if "/resolve/" in self.path:
            body = files[self.path.rpartition("/")[2]]
        else:
            info = {"id": "org/Tiny", "sha": COMMIT, "siblings": listing}
            if "blobs=" in self.path:
                self.server.edit_listing(info)
            body = json.dumps(listing if "/tree/" in self.path else info).encode()
        status, code = self.server.status
        self.send_response(status)
        headers = {"X-Repo-Commit": COMMIT, "ETag": self.etag(body), "Content-Length": len(body), "X-Error-Code": code}
        for name, value in headers.items():
            self.send_header(name, str(value))
        self.end_headers()
        return body

    def etag(self, body):
        return hashlib.sha1(b"blob %d\0" % len(body) + body).hexdigest()

    def log_message(self, *_):
        pass


@pytest.fixture
def hub(tmp_path, monkeypatch):
    server = ThreadingHTTPServer(("127.0.0.1", 0), Hub)
    server.files = {file.name: file.read_bytes() for file in write_target(tmp_path / "original").iterdir()}
    server.asked, server.status, server.edit_listing = [], (200, ""), lambda info: None
    client = huggingface_hub.HfApi(f"http://127.0.0.1:{server.server_port}", token=False)
    monkeypatch.setattr(huggingface_hub, "hf_hub_url", partial(huggingface_hub.hf_hub_url, endpoint=client.endpoint))
    for call in ("model_info", "snapshot_download", "hf_hub_download"):
        monkeypatch.setattr(huggingface_hub, call, getattr(client, call))

    def only_this_hub(address, *rest, connect=socket.create_connection, **options):
        if address != server.server_address:
            pytest.fail(f"the client tried {address}")
        return connect(address, *rest, **options)

    huggingface_hub.close_session()
    monkeypatch.setattr(socket, "create_connection", only_this_hub)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_DISABLE_TELEMETRY", True)
    threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
    yield server
    server.shutdown()
    server.server_close()
