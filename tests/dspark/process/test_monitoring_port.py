"""Who may read what on the port of a worker, or of the vLLM plugin."""

from copy import replace

import pytest

from dspark.process.health import monitoring_port

KEY = "a" * 32
PATHS = ["/health", "/ready", "/metrics", "/version"]
NO_CHOICE = monitoring_port.PortAccess(None, no_api_key=False, public_metrics=False, remedy="give a key")


def list_open_paths(host, access, key=None):
    """Ask a server that is bound, but accepts no connection."""
    headers = {"authorization": f"Bearer {key}"} if key else {}
    with monitoring_port._Server(lambda path: (200, "text/plain", b""), host, 0, access) as server:
        return [path for path in PATHS if server.answer(path, headers.get)[0] == 200]


@pytest.mark.parametrize(
    ("host", "choices", "expected"),
    [
        ("127.0.0.1", {}, PATHS),
        ("0.0.0.0", {}, PATHS[:2]),
        ("0.0.0.0", {"public_metrics": True}, PATHS[:3]),
        ("0.0.0.0", {"no_api_key": True}, PATHS),
    ],
)
def test_without_keys_only_loopback_gets_more_than_the_health(monkeypatch, host, choices, expected):
    monkeypatch.delenv("VLLM_API_KEY", raising=False)
    assert list_open_paths(host, replace(NO_CHOICE, **choices)) == expected


def test_keys_count_on_loopback_too_and_a_missing_file_admits_nobody(tmp_path, caplog):
    access = replace(NO_CHOICE, api_key_file=tmp_path / "keys")
    assert list_open_paths("127.0.0.1", access, KEY) == PATHS[:2]
    assert "no such file" in caplog.text
    access.api_key_file.touch(0o600)
    access.api_key_file.write_text(KEY)
    assert list_open_paths("127.0.0.1", access) == list_open_paths("127.0.0.1", access, "b" * 32) == PATHS[:2]
    assert list_open_paths("127.0.0.1", access, KEY) == PATHS
