"""vLLM's variable for the API key guards a server whose options give no key."""

from contextlib import contextmanager

import pytest
from starlette.responses import Response
from starlette.routing import Route
from starlette.testclient import TestClient

from dspark.app.options.settings import Http
from dspark.app.serving import endpoints
from dspark.errors import UserError
from dspark_spark.http.app import guarded_app
from dspark_spark.requests.defaults import SamplingDefaults


@contextmanager
def opened(**options):
    endpoint = endpoints.open_endpoint(Http(port=0, **options))
    try:
        yield endpoint.http
    finally:
        endpoint.release_port()


def admitted_keys(**options):
    with opened(**options) as http:
        settings = endpoints.endpoint_settings(http, SamplingDefaults(), {})
    client = TestClient(guarded_app([Route("/v1/models", lambda request: Response())], settings), "http://127.0.0.1")
    return [key for key in ("", "hush", "other") if client.get("/v1/models", headers={"x-api-key": key}).is_success]


def test_the_variable_is_the_key_unless_an_option_gives_one(monkeypatch, tmp_path):
    (tmp_path / "keys").write_text("other\n")
    monkeypatch.setenv("VLLM_API_KEY", "hush\n")
    assert admitted_keys() == ["hush"]
    assert admitted_keys(api_key=["other"]) == admitted_keys(api_key_file=tmp_path / "keys") == ["other"]
    monkeypatch.setenv("VLLM_API_KEY", "")
    assert admitted_keys() == ["", "hush", "other"]


def test_a_server_without_a_port_needs_no_key(monkeypatch):
    monkeypatch.setenv("VLLM_API_KEY", "hush")
    assert not endpoints.open_endpoint(Http(), transport=print).http.api_key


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
        endpoints.open_endpoint(Http(port=0))
