"""Which API keys guard a server: those of its options, of vLLM's variable, or a generated one."""

import stat
from contextlib import contextmanager

import pytest
from starlette.responses import Response
from starlette.routing import Route
from starlette.testclient import TestClient

from dspark.app.serving import access, endpoints
from dspark.errors import UserError
from dspark.process.access import api_keys
from dspark.startup.settings import HttpOptions
from dspark_spark.http.app import guarded_app
from dspark_spark.requests.defaults import SamplingDefaults

LONG_KEY = "3f9a1c77e0b2d4f68be01d5ac3947f20"


@contextmanager
def opened(**options):
    endpoint = endpoints.open_endpoint(HttpOptions(port=0, **options))
    try:
        yield endpoint.http
    finally:
        endpoint.release_port()


def admitted_keys(**options):
    with opened(**options) as http:
        settings = endpoints.endpoint_settings(http, SamplingDefaults(), {})
    client = TestClient(guarded_app([Route("/v1/models", lambda request: Response())], settings), "http://127.0.0.1")
    return [key for key in ("", "hush", "other-key") if client.get("/v1/models", headers={"x-api-key": key}).is_success]


def test_the_variable_is_the_key_unless_an_option_gives_one(monkeypatch, tmp_path):
    (tmp_path / "keys").touch(0o600)
    (tmp_path / "keys").write_text("other-key\n")
    monkeypatch.setenv("VLLM_API_KEY", "hush\n")
    assert admitted_keys() == ["hush"]
    assert admitted_keys(api_key=["other-key"]) == admitted_keys(api_key_file=tmp_path / "keys") == ["other-key"]
    monkeypatch.setenv("VLLM_API_KEY", "")
    assert admitted_keys() == ["", "hush", "other-key"]


def test_a_server_without_a_port_needs_no_key(monkeypatch):
    monkeypatch.setenv("VLLM_API_KEY", "hush")
    assert not endpoints.open_endpoint(HttpOptions(), transport=print).http.api_key


def test_the_ready_lines_name_the_variable_but_not_its_value(monkeypatch, capsys):
    monkeypatch.setenv("VLLM_API_KEY", "hush")
    with opened() as http:
        endpoints.announce(http, "target")
    printed = capsys.readouterr().out
    assert "VLLM_API_KEY" in printed
    assert "hush" not in printed


def test_a_malformed_hash_is_refused(monkeypatch):
    monkeypatch.setenv("VLLM_API_KEY", "sha256:12")
    with pytest.raises(UserError, match="VLLM_API_KEY: write 64 hex digits"):
        endpoints.open_endpoint(HttpOptions(port=0))


def test_an_endpoint_beyond_loopback_gets_a_private_key_that_it_keeps(monkeypatch, tmp_path, capsys):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    assert access.ensure_api_key(HttpOptions(), ["127.0.0.1", "::1"]).api_key_file is None
    assert access.ensure_api_key(HttpOptions(no_api_key=True), ["0.0.0.0"]).api_key_file is None
    assert access.ensure_api_key(HttpOptions(api_key=["mine"]), ["0.0.0.0"]).api_key_file is None
    assert list(tmp_path.iterdir()) == []

    http = access.ensure_api_key(HttpOptions(), ["127.0.0.1", "192.0.2.7"])
    key = api_keys.key_to_send(http.api_key_file)
    assert (len(key), stat.S_IMODE(http.api_key_file.stat().st_mode)) == (64, 0o600)
    assert api_keys.key_to_send(access.ensure_api_key(HttpOptions(), ["0.0.0.0"]).api_key_file) == key
    said = capsys.readouterr().out
    assert str(http.api_key_file) in said
    assert "plain HTTP" in said
    assert key not in said


def test_opening_an_endpoint_guards_it(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setattr(access, "are_loopback", lambda ips: False)
    assert admitted_keys() == []


def test_a_key_that_cannot_be_stored_refuses_the_start(monkeypatch, tmp_path):
    (tmp_path / "file").touch()
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "file"))
    with pytest.raises(UserError, match="give --api-key-file"):
        access.ensure_api_key(HttpOptions(), ["0.0.0.0"])


@pytest.fixture
def key_file(tmp_path):
    (tmp_path / "keys").touch(0o600)
    (tmp_path / "keys").write_text("first-key\nsecond-key\n")
    return tmp_path / "keys"


@pytest.mark.parametrize(
    "bad_line",
    ["Keys", "alice", "\u5bc6\u94a5", "API keys", "alice:", "alice: key", "[team]", "-----", f"sha256:{'ab' * 32}  -"],
)
def test_a_bad_line_refuses_the_start_and_later_keeps_no_revoked_key(key_file, bad_line):
    running = api_keys.KeyFile(key_file)
    key_file.write_text(f"{bad_line}\nfirst-key\n")
    assert running.digests() == api_keys.key_digests(["first-key"])
    with pytest.raises(UserError, match=r"--api-key-file .*line 1"):
        api_keys.KeyFile(key_file)


@pytest.mark.parametrize("name", ["team-a", "api_keys", "laptop2", "alice@example.com"])
@pytest.mark.parametrize("key", [LONG_KEY, f"sha256:{'ab' * 32}"])
def test_the_name_above_a_long_key_is_no_key(key_file, name, key):
    running = api_keys.KeyFile(key_file)
    key_file.write_text(f"{name}\n{key}\n")
    assert running.digests() == api_keys.key_digests([key])
    with pytest.raises(UserError, match="line 1: it looks like a label: put # before it"):
        api_keys.read_api_keys(key_file)


@pytest.mark.parametrize(("text", "key"), [(f"alice\n{LONG_KEY}\n", LONG_KEY), ("hush\n", "hush")])
def test_a_client_skips_a_label_but_may_send_a_word(key_file, text, key):
    key_file.write_text(text)
    assert api_keys.key_to_send(key_file) == key


def test_a_file_that_all_can_read_may_hold_only_hashes(key_file, monkeypatch):
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    running = api_keys.KeyFile(key_file)
    hashed = f"sha256:{'ab' * 32}"
    key_file.write_text(f"{hashed}\n{LONG_KEY}\n")
    key_file.chmod(0o644)
    assert running.digests() == api_keys.key_digests([hashed])
    with pytest.raises(UserError, match="chmod o-r"):
        api_keys.KeyFile(key_file)
    key_file.write_text(hashed)
    assert len(api_keys.KeyFile(key_file).digests()) == 1


def test_a_mounted_kubernetes_secret_is_accepted(key_file, tmp_path):
    version = tmp_path / "mount" / "..2027_01_06"
    version.mkdir(parents=True)
    key_file.rename(version / "keys").chmod(0o644)
    (tmp_path / "mount" / "..data").symlink_to(version.name)
    (tmp_path / "mount" / "keys").symlink_to("..data/keys")
    assert len(api_keys.KeyFile(tmp_path / "mount" / "keys").digests()) == 2
