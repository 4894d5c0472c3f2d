"""Which server a command means, and what remains of servers that have ended."""

import os
import sys
from copy import replace
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from dspark.app.cli import app
from dspark.app.commands import chatting, cluster
from dspark.app.instances import control, lifetime, loaded_model, recorded_keys, registry, served_models
from dspark.app.instances.log_view import LogView
from dspark.app.serving import endpoints
from dspark.errors import UserError
from dspark.startup.settings import HttpOptions
from tests.dspark.app.server_records import record_of_this_process


@pytest.fixture(autouse=True)
def state(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))


def record(port):
    return record_of_this_process(port=port, url=f"http://127.0.0.1:{port}", target=f"org/{port}")


def server(port, *, has_crashed=False, log=""):
    folder = registry.create_folder()
    registry.publish(folder, record(port))
    (folder / registry.READY_FILE).touch()
    (folder / registry.LOG_FILE).write_text(log)
    if has_crashed:  # its lock is free, and its process id belongs to another process
        (folder / registry.LOCK_FILE).unlink()
        (folder / registry.LOCK_FILE).touch()
    return registry.ServerInstance(folder, record(port))


def dspark(*words):
    return CliRunner().invoke(app, words, catch_exceptions=False).stdout


def test_stop_takes_a_short_name_unless_a_cluster_has_it(monkeypatch):
    stopped = []
    monkeypatch.setattr(control, "stop", lambda instance: stopped.append(instance.record.port))
    registry.publish(registry.create_folder(), replace(record(81), target="org/Qwen3.5-2B"))
    server(82)
    dspark("stop", "qwen3.5")
    ended = SimpleNamespace(is_alive=lambda: False, stop=lambda: stopped.append("cluster"))
    monkeypatch.setattr(cluster, "_get_cluster", lambda which: ended)
    dspark("stop", "qwen3.5")
    assert stopped == [81, "cluster"]


def test_stop_never_guesses_among_servers_and_prefers_a_running_cluster(monkeypatch):
    stopped = []
    monkeypatch.setattr(control, "stop", stopped.append)
    first = server(81)
    server(82)
    with pytest.raises(UserError, match=r"dspark stop 81 .*\n  dspark stop 82"):
        dspark("stop")
    with pytest.raises(UserError, match=r"no server or cluster 83 .* org/81"):
        dspark("stop", "83")
    for name in ("81", "org/81", "localhost:81", "http://127.0.0.1:81/v1"):
        dspark("stop", name)
    launched = SimpleNamespace(is_alive=lambda: True, stop=lambda: stopped.append("cluster"))
    monkeypatch.setattr(cluster, "_get_cluster", lambda which: launched)
    dspark("stop")
    assert stopped == [first] * 4 + ["cluster"]


def test_stop_waits_for_as_long_as_the_server_drains(monkeypatch):
    instance = replace(server(81), record=replace(record(81), shutdown_timeout_s=600))
    sleeps_s = []
    monkeypatch.setattr(control, "POLL_S", 10)
    monkeypatch.setattr(control, "time", SimpleNamespace(monotonic=lambda: sum(sleeps_s), sleep=sleeps_s.append))
    with pytest.raises(SystemExit, match="does not react"):
        control.stop(instance)
    assert sum(sleeps_s) > 600


def test_a_port_names_its_log_however_many_clusters_run(monkeypatch):
    def several(which):
        raise UserError("several clusters run")

    server(81, log="loading\n")
    monkeypatch.setattr(cluster, "_get_cluster", several)
    assert dspark("logs", "81") == "loading\n"


def test_a_user_without_a_home_has_nothing_to_stop(monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", "~nobody-has-this-name")
    with pytest.raises(UserError, match="no server or cluster runs here"):
        dspark("stop")


def test_run_uses_only_a_live_server_of_its_model():
    first = server(81)
    second = server(82)
    server(83, has_crashed=True)
    assert [chatting._find_server(name) for name in ("org/81", None, "org/83")] == [first, second, None]
    assert chatting._find_server("hf.co/org/81") == first


@pytest.mark.parametrize(("value", "sent"), [("hush\n", "hush"), ("sha256:" + 64 * "0", None), ("", None)])
def test_run_and_stop_send_the_variable_only_to_a_server_that_took_its_key_from_it(monkeypatch, value, sent):
    monkeypatch.setenv("VLLM_API_KEY", value)
    other = server(81)
    guarded = replace(other, record=replace(other.record, has_key_from_variable=True))
    assert [chatting._read_access(one, None, None).api_key for one in (guarded, other)] == [sent, None]
    assert [recorded_keys.read_for_server(one) for one in (guarded, other)] == [sent, None]
    assert chatting._read_access(guarded, "typed", None).api_key == "typed"


def test_run_says_that_a_server_of_several_models_has_refused_its_key(monkeypatch, capsys):
    publish(has_several_models=True)
    monkeypatch.setattr(served_models, "_get", lambda access, path: {"error": {"code": "invalid_api_key"}})
    assert chatting._choose_running_model("nickname", None, None) is None
    assert "http://127.0.0.1:81 is not asked, because it needs one of its API keys" in capsys.readouterr().err


def publish(**changes):
    instance = registry.ServerInstance(registry.create_folder(), replace(record(81), **changes))
    registry.publish(instance.folder, instance.record)
    (instance.folder / registry.READY_FILE).touch()
    return instance


def test_a_server_that_only_shares_the_home_is_neither_asked_nor_stopped():
    elsewhere = publish(process_identity="of another machine")
    assert chatting._find_server(None) is None
    with pytest.raises(UserError, match="stop it there"):
        dspark("stop")
    here = publish()
    assert registry.running() == [here]
    assert registry.list_recorded_servers() == [elsewhere, here]


@pytest.mark.parametrize(
    ("model", "changed"),
    [("", "model.safetensors"), ("", "chat_template.jinja"), ("m-00001-of-00002.gguf", "m-00002-of-00002.gguf")],
)
def test_a_server_with_older_files_does_not_answer_for_the_model(tmp_path, capsys, model, changed):
    for name in ("config.json", "model.safetensors", "m-00001-of-00002.gguf", "m-00002-of-00002.gguf"):
        (tmp_path / name).write_text("old")
    target = str(tmp_path / model)
    instance = publish(target=target)
    loaded_model.record_for_this_server()
    (tmp_path / "README.md").write_text("no part of the model")
    assert chatting._find_server(target) == instance

    (tmp_path / changed).write_text("new")
    os.utime(tmp_path / changed, (1, 1))  # stamps also notice a change back to an earlier version
    assert chatting._find_server(target) is None
    assert chatting._find_server(None) == instance
    assert capsys.readouterr().err.count("warning:") == 2


def test_the_latest_logs_outlive_their_servers():
    for number in range(9):
        server(81, has_crashed=True, log=f"start {number}\n")
    assert len(registry.list_recorded_servers()) == registry.KEPT_LOGS + 1
    assert (dspark("logs"), dspark("logs", "81", "--previous")) == ("start 8\n", "start 7\n")


@pytest.mark.parametrize("text", ["", "[1]", '{"pid": 1}'])
def test_a_damaged_record_hides_no_other_server(text):
    (server(81).folder / registry.RECORD_FILE).write_text(text)
    assert [server(82)] == registry.running()


def test_only_a_background_server_needs_a_writable_home(monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", os.devnull)
    monkeypatch.setattr("dspark.startup.settings.LogOptions.start", lambda *_: None)
    with lifetime.registered(record(81), None) as mark_ready:
        mark_ready()
    with pytest.raises(UserError, match="XDG_STATE_HOME"):
        dspark("serve", "-d", "--port", "0")


def test_a_long_log_is_rotated_and_can_still_be_followed(monkeypatch, capsys):
    log = server(81, log="old line\n").log
    view = LogView({log: ""})
    with log.open("a") as output, monkeypatch.context() as patch:
        patch.setattr(lifetime, "MAX_LOG_BYTES", 5)
        patch.setattr(sys, "stdout", output)
        lifetime._rotate_log(log)
        print("new")
    view.show()
    assert (log.with_suffix(".log.1").read_text(), log.read_text()) == ("old line\n", "new\n")
    assert capsys.readouterr().out == "old line\nnew\n"


def test_a_public_server_gives_its_address_and_warns_without_a_key(monkeypatch):
    monkeypatch.setattr("dspark.app.pairing.network.discovery.local_addresses", lambda: ["192.0.2.7"])
    address, warning = endpoints.network_lines(HttpOptions(), ["0.0.0.0"])
    assert address.endswith(" http://192.0.2.7:8000")
    assert "--api-key-file" in warning
    assert endpoints.network_lines(HttpOptions(), ["192.0.2.7"]) == [warning]
    assert endpoints.network_lines(HttpOptions(api_key=["key"]), ["0.0.0.0"]) == [address]
    assert endpoints.network_lines(HttpOptions(), ["127.0.0.1", "::1"]) == []
    assert endpoints.local_url("::", 81) == "http://[::1]:81"
