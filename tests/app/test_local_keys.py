"""dspark's clients find the key of their user's server, and send it only to where that server listens."""

import pytest

from dspark.app.instances import registry
from dspark.app.instances.children import Access
from dspark.app.launcher import local_keys
from dspark.pairing import discovery

URL = "http://127.0.0.1:8000"


@pytest.mark.parametrize(
    ("typed_url", "listens_on_all_ipv4", "is_found"),
    [
        ("localhost:8000/v1", False, True),
        ("http://192.0.2.7:8000", True, True),
        ("http://192.0.2.7:8000", False, False),
        ("http://192.0.2.8:8000", True, False),
        ("http://localhost:8001", True, False),
    ],
)
def test_a_key_comes_with_its_server_s_own_url(monkeypatch, tmp_path, typed_url, listens_on_all_ipv4, is_found):
    key_file = tmp_path / "api-key"
    key_file.write_text("the-key\n")
    record = registry.Record(
        pid=1, port=8000, url=URL, target="t", api_key_file=str(key_file), listens_on_all_ipv4=listens_on_all_ipv4
    )
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(registry, "running", lambda: [registry.Instance(tmp_path, record)])
    monkeypatch.setattr(discovery, "local_addresses", lambda: ["192.0.2.7"])
    assert local_keys.find_access(typed_url) == (Access(URL, "the-key") if is_found else Access(typed_url, None))
