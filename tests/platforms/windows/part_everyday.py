"""The everyday commands on Windows' Python: pull, ls, run, serve -d, status, logs, stop and rm."""

import json
import re
import shutil

import httpx

from tests.dspark.hub.local_hub import hub  # noqa: F401 (a fixture)
from tests.platforms.windows.wine import PATIENCE_S
from tests.support.processes import wait_until

DSPARK = ("-m", "dspark.cli")
SHORT = ("--max-tokens", "16", "--temperature", "0")


def test_a_model_is_pulled_listed_asked_and_removed(wine, pair, hub):  # noqa: F811
    hub.files = {file.name: file.read_bytes() for file in pair.target.iterdir()}
    cache = wine.home / "загрузки"
    variables = {"HF_HOME": wine.path(cache), "HF_ENDPOINT": hub.endpoint, "OMP_NUM_THREADS": "1"}

    def stored_models():
        items = json.loads(wine.run(*DSPARK, "ls", "--json", **variables))["items"]
        return {item["name"]: item["size_bytes"] for item in items if item["name"].startswith("org/")}

    wine.run(*DSPARK, "pull", "org/Tiny", **variables)
    assert stored_models()["org/Tiny"] >= len(hub.files["model.safetensors"])
    with wine.started(*DSPARK, "run", "org/Tiny", "Why?", *SHORT, **variables) as command:
        assert command.process.wait(PATIENCE_S) == 0
        wait_until(lambda: not command.family())
    assert "The answer reached its limit" in command.lines[-1]
    assert "--yes" in wine.run(*DSPARK, "rm", "org/Tiny", status=2, **variables)
    wine.run(*DSPARK, "rm", "org/Tiny", "--yes", **variables)
    assert stored_models() == {}
    assert list(cache.rglob("*.safetensors")) == []


def test_a_background_server_outlives_its_command_answers_a_pipe_and_is_stopped(wine, pair):
    state = {"XDG_STATE_HOME": wine.path(wine.home / "состояние")}
    serve = ("serve", "-d", pair.target, "--drafter", pair.drafter, "--port", "0", "--threads", "1")
    with wine.started(*DSPARK, *serve, **state) as command:
        port = command.wait_for(r"^ready: \S+:(\d+)")
        assert command.process.wait(PATIENCE_S) == 0
        assert re.search("local drafter +up", wine.run(*DSPARK, "status", port, **state))

        piped = wine.run(*DSPARK, "run", "Why?", *SHORT, piped="Köln 你好\r\n".encode("utf-16"), **state)
        assert piped == wine.run(*DSPARK, "run", pair.target, "Köln 你好\n\nWhy?", *SHORT, **state)
        assert piped != wine.run(*DSPARK, "run", "Why?", *SHORT, **state)

        assert wine.run(*DSPARK, "stop", **state).endswith("stopped")
        wait_until(lambda: not command.family())
    log = wine.run(*DSPARK, "logs", **state)
    assert "Мои модели 模型" in log
    assert "as `dspark stop` has asked" in log
    assert "Traceback" not in log


def test_a_server_of_several_models_loads_one_when_it_is_asked(wine, pair):
    models = wine.home / "модели"
    shutil.copytree(pair.target, models / "tiny")
    with wine.started(*DSPARK, "serve", "--models-dir", models, "--port", "0", "--threads", "1") as server:
        url = server.wait_for(r"^ready: (\S+)")
        request = {"model": "tiny", "prompt": "Why?", "max_tokens": 4, "ignore_eos": True}
        answer = httpx.post(f"{url.removesuffix('/v1')}/v1/completions", json=request, timeout=PATIENCE_S)
        assert answer.json()["usage"]["completion_tokens"] == 4
        assert server.ctrl_c() == 0
        wait_until(lambda: not server.family())
    assert [line for line in server.lines if "Traceback" in line] == []
