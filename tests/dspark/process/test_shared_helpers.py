"""The helpers that several commands share: the HTTP client, and atomic file replacement."""

import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from dspark.process import http_client
from dspark.process.files import shared_files


class EchoKey(BaseHTTPRequestHandler):
    """Redirects /moved, and refuses every other request with the API key that it came with."""

    def do_GET(self):
        self.send_response(302 if self.path == "/moved" else 503)
        self.send_header("Location", "/")
        self.end_headers()
        self.wfile.write(self.headers.get("Authorization", "no key").encode())


@pytest.mark.parametrize(("route", "body"), [("/", b"key"), ("/moved", b"no key")])
def test_a_refusal_can_be_read_and_a_key_follows_no_redirect(route, body):
    with HTTPServer(("127.0.0.1", 0), EchoKey) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        url = http_client.to_base_url(f"127.0.0.1:{server.server_port}/v1/") + route
        try:
            with http_client.request(url, headers={"Authorization": "key"}, timeout_s=60) as response:
                assert (response.status, response.read()) == (503, body)
        finally:
            server.shutdown()


def test_only_data_lines_are_events():
    lines = [b": heartbeat\n", b"event: delta\n", b"data: 1\r\n", b"\n", b"data:2\n"]
    assert list(http_client.read_event_data(lines)) == [b"1", b"2"]


def test_a_failed_write_leaves_the_old_file_and_nothing_else(tmp_path):
    shared_files.replace_text(tmp_path / "file", "old")
    with pytest.raises(UnicodeEncodeError):
        shared_files.replace_text(tmp_path / "file", "\ud800")
    assert {file.name: file.read_text() for file in tmp_path.iterdir()} == {"file": "old"}
