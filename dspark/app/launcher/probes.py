"""What an agent asks over the network. It asks the roles of its own host, so an API key never leaves that host."""

from __future__ import annotations

import http.client
import json
import socket
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from dspark.errors import UserError
from dspark.process import http_client

CONNECT_TIMEOUT_S = 5.0


def try_connect(address: str, port: int) -> str:
    """Connect to a port that another agent holds; returns the address that the connection came from."""
    with socket.create_connection((address, port), CONNECT_TIMEOUT_S) as connection:
        return str(connection.getsockname()[0])


def http_get(url: str, route: str, timeout_s: float) -> tuple[int, Any]:
    """Return the status and JSON body of a route. The status is 0 if no answer comes."""
    try:
        return _request(url, route, timeout_s, {})
    except (OSError, http.client.HTTPException):
        return 0, {}


def clear_key(file: str) -> str | None:
    """The file's first API key that is not a hash."""
    from dspark.process.api_keys import read_api_keys

    keys = read_api_keys(Path(file).expanduser(), "file")
    return next((key for key in keys if not key.startswith("sha256:")), None)


def request_token(url: str, key_file: str | None, allowed_host: str | None, timeout_s: float) -> bool:
    """Have the server generate one token, which exercises every rank.

    Return False if it is too busy with clients, and raise UserError if it fails.
    """
    headers = {}
    if allowed_host:
        headers["Host"] = allowed_host  # a pattern with * or ? fits itself
    if key_file:
        if (key := clear_key(key_file)) is None:
            return True  # preflight has warned of that
        headers["Authorization"] = f"Bearer {key}"
    status, answer = _request(url, "/v1/models", timeout_s, headers)
    if status == 200:
        body = {"model": answer["data"][0]["id"], "prompt": "Hi", "max_tokens": 1, "temperature": 0}
        status, answer = _request(url, "/v1/completions", timeout_s, headers, body)
    if status in (429, 503):
        return False
    if status != 200 or not answer["choices"][0]["finish_reason"]:
        raise UserError(f"the first token was not made: HTTP {status} {answer}")
    return True


def _request(url: str, route: str, timeout_s: float, headers: dict[str, str], body: object = None) -> tuple[int, Any]:
    route_url = f"http://{urlsplit(url).netloc}{route}"
    with http_client.request(route_url, body, headers=headers, timeout_s=timeout_s) as response:
        try:
            return response.status, json.loads(response.read())
        except ValueError:
            return response.status, {}
