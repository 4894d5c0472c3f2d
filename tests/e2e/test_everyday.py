"""`dspark run`, and `serve -d` with `status`, `logs` and `stop`, on real servers."""

import json
import os
import re
import signal
import subprocess
import sys
from contextlib import suppress

import httpx
import psutil
import pytest
from typer.testing import CliRunner

from dspark.app.cli import app
from dspark.app.instances import children, loaded_model, registry
from dspark.errors import UserError
from tests.support.processes import child, wait_until

pytestmark = pytest.mark.system

SHORT = ("--max-tokens", "12", "--temperature", "0")


@pytest.fixture(autouse=True)
def state(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    monkeypatch.setattr("dspark.startup.settings.LogOptions.start", lambda *_: None)
    monkeypatch.setattr("dspark.app.commands.cluster._answers", lambda url: False)  # the default port is not ours
    yield
    for instance in registry.running():
        os.kill(instance.record.pid, signal.SIGKILL)


def dspark(*words, piped="", status=0):
    result = CliRunner().invoke(app, list(map(str, words)), piped, catch_exceptions=False)
    assert result.exit_code == status, result.output
    return result


def has_ended(process):
    with suppress(psutil.NoSuchProcess):
        return process.status() == psutil.STATUS_ZOMBIE
    return True


def test_a_background_server_is_found_asked_and_stopped_and_a_private_one_answers_alike(packed_pair, tmp_path):
    (keys := tmp_path / "keys").write_text("hush-hush")
    keys.chmod(0o600)
    serve = ["serve", "-d", packed_pair.target, "--drafter", packed_pair.drafter, "--api-key-file", keys]
    started = subprocess.check_output([sys.executable, "-m", "dspark.cli", *serve, "--port", "0"], text=True)
    (server,) = registry.running()
    family = psutil.Process(server.record.pid).children()
    assert f"\nready: {server.record.url} " in started
    assert server.record.process_identity
    assert "model.safetensors" in (server.folder / loaded_model.STAMPS_FILE).read_text()
    assert "the model:" in dspark("logs").stdout

    shared = dspark("run", os.path.relpath(packed_pair.target), "Why?", "-v", *SHORT, piped="text")
    assert f"asking {server.describe()}" in shared.stderr
    assert server.describe() in dspark("status").stdout
    assert json.loads(dspark("status", server.record.port, "--json").stdout)["ready"]
    with pytest.raises(UserError, match=f"already serves .*`dspark stop {server.record.port}`"):
        dspark("serve", packed_pair.target, "--port", server.record.port)

    assert dspark("stop").stdout.endswith("stopped\n")
    assert registry.running() == []
    assert family
    assert all(map(has_ended, family))
    assert "as `dspark stop` has asked" in dspark("logs", "-f").stdout
    assert "already ended" in dspark("stop").stdout

    before = psutil.Process().children()
    assert dspark("run", packed_pair.target, *SHORT, piped="text\n\nWhy?").stdout == shared.stdout != ""
    assert set(psutil.Process().children()) <= set(before)


@pytest.mark.expensive
def test_a_background_server_gets_its_piped_settings_and_they_stay_in_memory(packed_pair, tmp_path):
    script = """
        mkfifo "$FIFO"
        (echo '{{ raise_exception("piped template") if messages[0].content == "Why?" }}' > "$FIFO"; rm "$FIFO") &
        trap "kill $! 2>/dev/null" EXIT
        printf 'api_key: hush-one\\nchat_template_file: %s' "$FIFO" | "$@" --config /dev/stdin \\
            --api-key-file <(echo hush-two) --secret-file <(echo hush-of-sixteen-bytes) \\
            --override-generation-config <(echo '{"temperature": 0.125}')
    """
    serve = ["serve", "-d", packed_pair.target, "--port=0", "--num-speculative-tokens=0", "--join-listen=off"]
    command = ["bash", "-c", script, "bash", sys.executable, "-m", "dspark.cli", *serve]
    subprocess.run(command, env=os.environ | {"FIFO": str(tmp_path / "fifo")}, check=True, timeout=300)
    (server,) = registry.running()

    def ask(key):
        body = {"messages": [{"role": "user", "content": "Why?"}]}
        headers = {"authorization": f"Bearer {key}"}
        url = f"{server.record.url}/v1/chat/completions"
        return httpx.post(url, json=body, headers=headers, trust_env=False, timeout=60)

    assert ask("wrong").status_code == 401
    assert "piped template" in ask("hush-one").text
    assert "piped template" in ask("hush-two").text
    assert "temperature 0.125" in server.log.read_text()
    assert server.record.api_key_file is None
    process = psutil.Process(server.record.pid)
    stored = [file.read_text() for file in server.folder.iterdir()]
    assert "hush-" not in str([process.cmdline(), process.environ(), stored])


def test_a_failed_start_gives_its_cause_and_status(capfd):
    assert "missing.gguf" in dspark("serve", "-d", "./missing.gguf", "--port", "0", status=2).stdout
    assert dspark("run", "./missing.gguf", "Why?", status=2).stdout == ""
    assert "missing.gguf" in capfd.readouterr().err
    assert registry.running() == []


@pytest.mark.slow
def test_nobody_else_can_use_a_private_server(packed_pair):
    with children.private_server([str(packed_pair.target)], shows_progress=False, verbose=False) as access:
        assert httpx.get(f"{access.url}/v1/models", trust_env=False, timeout=60).status_code == 401
        assert registry.list_recorded_servers() == []


@pytest.mark.parametrize(
    ("words", "number", "status"),
    [
        (["run"], signal.SIGKILL, -9),
        pytest.param(["run"], signal.SIGINT, 130, marks=pytest.mark.slow),
        pytest.param(["serve", "-d", "--port", "0"], signal.SIGINT, 130, marks=pytest.mark.slow),
    ],
)
def test_an_interrupted_start_leaves_no_server(packed_pair, words, number, status):
    question = ["Why?", "-v"] if words == ["run"] else []
    with child(*words, str(packed_pair.target), *question, "--drafter", str(packed_pair.drafter)) as command:
        command.wait_for("(default sampling)")
        family = psutil.Process(command.process.pid).children(recursive=True)
        command.process.send_signal(number)
        assert command.process.wait(60) == status
        assert family
        wait_until(lambda: all(map(has_ended, family)))
    assert "Traceback" not in "".join(command.lines)


@pytest.mark.parametrize("is_named", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_a_drafter_that_dies_while_loading_ends_the_start_only_if_it_was_named(
    packed_pair, tmp_path, monkeypatch, is_named
):
    (tmp_path / "sitecustomize.py").write_text("import os, sys\nif 'worker' in sys.argv: os.kill(os.getpid(), 9)")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    model = [packed_pair.target, "--drafter", packed_pair.drafter] if is_named else ["embedded"]
    said = dspark("serve", "-d", *model, "--port", "0", "--max-context", "256", status=2 if is_named else 0).stdout
    assert re.search(r"the drafter worker ended at start \(Killed", said)
    if not is_named:
        assert dspark("run", "Where is Rome?", *SHORT).stdout.strip()
        wait_until(lambda: "is unreachable" in dspark("logs").stdout)
        log = dspark("logs").stdout
        assert "the local drafter has ended" in log
        assert "start the worker" not in log
