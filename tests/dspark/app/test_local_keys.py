"""dspark's clients find the key of their user's server, and send it only to where that server listens."""

import pytest

from dspark.app.instances import registry
from dspark.app.instances.children import ServerAccess
from dspark.app.launcher import local_keys
from dspark.app.pairing.network import discovery
from dspark.app.serving.endpoints import local_url


@pytest.mark.parametrize(
    ("typed_url", "host", "is_found"),
    [
        ("localhost:8000/v1", "127.0.0.1", True),
        ("http://localhost:8000", "localhost", True),
        ("http://127.0.0.1:8000", "localhost", True),
        ("http://0.0.0.0:8000", "0.0.0.0", True),
        ("http://192.0.2.7:8000", "0.0.0.0", True),
        ("http://192.0.2.7:8000", "127.0.0.1", False),
        ("http://192.0.2.8:8000", "0.0.0.0", False),
        ("http://localhost:8001", "0.0.0.0", False),
    ],
)
def test_a_key_comes_with_its_server_s_own_url(monkeypatch, tmp_path, typed_url, host, is_found):
    url = local_url(host, 8000)
    key_file = tmp_path / "api-key"
    key_file.write_text("the-key\n")
    record = registry.InstanceRecord(
        pid=1, port=8000, url=url, target="t", api_key_file=str(key_file), listens_on_all_ipv4=host == "0.0.0.0"
    )
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(registry, "running", lambda: [registry.ServerInstance(tmp_path, record)])
    monkeypatch.setattr(discovery, "local_addresses", lambda: ["192.0.2.7"])
    assert local_keys.find_access(typed_url) == (
        ServerAccess(url, "the-key") if is_found else ServerAccess(typed_url, None)
    )
