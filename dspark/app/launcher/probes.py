"""The network probes with which the launcher checks ports, health and API keys in a cluster.

They run in the *agent*, the launcher's process on each host. An agent probes only the cluster's processes (*roles*) on
its host, so an API key never leaves that host.
"""

import hashlib
import http.client
import json
import socket
from typing import Any
from urllib.parse import urlsplit

from dspark.errors import UserError
from dspark.process import http_client
from dspark.process.access import api_keys
from dspark.process.files.user_folders import expand_home

CONNECT_TIMEOUT_S = 5.0
UNREADABLE_KEYS = "unreadable"
"""The fingerprint of a key file that is missing, malformed or forbidden."""


def try_connect(address: str, port: int) -> str:
    """Connect to a port that another host's agent has reserved, and return the connection's source address."""
    with socket.create_connection((address, port), CONNECT_TIMEOUT_S) as connection:
        return str(connection.getsockname()[0])


def http_get(url: str, route: str, timeout_s: float, headers: dict[str, str] | None = None) -> tuple[int, Any]:
    """Return the status and JSON body of a route. The status is 0 if no answer comes."""
    try:
        return _request(url, route, timeout_s, headers or {})
    except OSError, http.client.HTTPException:
        return 0, {}


def read_plaintext_key(file: str) -> str | None:
    """Return the file's first API key that is not a hash."""
    keys = api_keys.read_api_keys(expand_home(file))
    return next((key for key in keys if not key.startswith("sha256:")), None)


def fingerprint_keys(key_file: str | None, salt: str) -> str:
    """Return a fingerprint that is equal on hosts whose roles accept the same API keys, in any order and hashed or not.

    It is read from the file that the roles reread, so no HTTP route has to reveal anything about their keys.
    """
    try:
        if key_file:
            digests = api_keys.key_digests(api_keys.read_api_keys(expand_home(key_file)))
        else:
            digests = api_keys.key_digests(filter(None, [api_keys.read_key_variable()]))
    except api_keys.NoKeyError:
        digests = ()
    except UserError:
        return UNREADABLE_KEYS
    # 16 bits tell two sets of keys apart, and are too few to confirm a guess.
    return hashlib.sha256(salt.encode() + b"".join(sorted(set(digests)))).hexdigest()[:4]


def list_model_names(url: str, key_file: str | None, allowed_host: str | None, timeout_s: float) -> list[str] | None:
    """Return the model names that a server lists, or None if it cannot be asked."""
    if (headers := _make_headers(key_file, allowed_host)) is None:
        return None
    status, answer = _request(url, "/v1/models", timeout_s, headers)
    return [card["id"] for card in answer["data"]] if status == 200 else None


def read_vllm_speedup(url: str, key_file: str | None, timeout_s: float) -> dict[str, object]:
    """Return the recent speedup of a vLLM server with dspark's plugin, in the fields of dspark's own /ready."""
    from dspark_spark.monitoring import recent_series  # only the agents of vLLM's hosts need Prometheus's parser

    headers = _make_headers(key_file, None) or {}  # without a key, the metrics may still be public
    metrics_url = f"http://{urlsplit(url).netloc}/metrics"
    with http_client.request(metrics_url, headers=headers, timeout_s=timeout_s) as response:
        lines = [line for line in response.read().decode().splitlines() if line.startswith(recent_series.PREFIX)]
    return recent_series.parse("\n".join(lines)).as_facts() | {"is_speedup_upper_bound": True}


def _make_headers(key_file: str | None, allowed_host: str | None) -> dict[str, str] | None:
    """Return the headers with which a role admits a request, or None if only hashes of its keys are known."""
    headers = {}
    if allowed_host:
        headers["Host"] = allowed_host  # this works even for a glob pattern, which matches its own text
    key = read_plaintext_key(key_file) if key_file else api_keys.read_key_variable()
    if (key_file and not key) or (key and key.startswith("sha256:")):
        return None
    if key:
        headers["Authorization"] = f"Bearer {key}"
    return headers


def request_token(url: str, key_file: str | None, allowed_host: str | None, timeout_s: float) -> bool:
    """Have the server generate a token, which exercises every rank, or else compute an embedding or a score.

    Return False if it is too busy with clients, and raise UserError if it fails. `allowed_host` is the Host header to
    send, and `key_file` has the server's API keys.
    """
    if (headers := _make_headers(key_file, allowed_host)) is None:
        return True  # only hashes of the keys are known, so no request can be made; preflight has warned of that
    status, answer = _request(url, "/v1/models", timeout_s, headers)
    if status == 200 and http_client.is_embedding_card(answer["data"][0]):
        card = answer["data"][0]
        if http_client.read_output_modalities(card) == ["rerank"]:
            body: dict[str, object] = {"model": card["id"], "query": "Hi", "documents": ["Hi"]}
            status, answer = _request(url, "/v1/rerank", timeout_s, headers, body)
        else:
            status, answer = _request(url, "/v1/embeddings", timeout_s, headers, {"model": card["id"], "input": "Hi"})
        if status == 200:
            return True
    elif status == 200:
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
