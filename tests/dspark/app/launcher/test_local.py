"""`dspark launch` with real roles on this machine. With -s the tests print how long things took."""

import re
import shutil
import signal
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest
from safetensors.torch import load, save_file

from dspark.app.launcher import probes
from dspark.errors import UserError
from dspark.random_models.tiny_pair import write_drafter, write_target
from tests.dspark.app.launcher.conftest import PATIENCE_S, PATIENT, SECRET, complete, gone
from tests.support.processes import wait_until
from tests.support.tiny_gguf import write_gguf

pytestmark = pytest.mark.system


def test_a_detached_cluster_from_launch_to_stop(user):
    secrets = dict.fromkeys(("secret_file", "api_key_file"), str(user.secret))
    assert user.launch("--detach", workers={"pool": {}}, secrets=secrets).wait() == 0
    url = user.replica()["address"]
    text = complete(url)
    user.await_pool(1)
    for status in (user.run("status"), user.run("status", url)):
        assert status.exit_code == 0
        assert re.search(rf"{user.replica('pool-0')['address']} +up", status.stdout)
    with pytest.raises(UserError, match="runs already"):
        user.run("launch", user.home / "test.yaml")

    worker = user.process("pool-0")
    user.process("main").kill()
    user.await_restart(1)
    assert (complete(url), user.process("pool-0")) == (text, worker)
    assert "main on local ended by signal 9" in user.run("status").stdout
    assert "ready: " in user.run("logs", "main", "--previous").stdout

    ours = psutil.Process(user.record()["pid"]).children(recursive=True)
    assert SECRET not in user.run("logs").stdout + str([(one.cmdline(), one.environ()) for one in ours])
    assert user.run("stop").exit_code == 0
    assert gone(ours)
    assert user.run("status", user.home / "test.yaml").exit_code == 1


@pytest.mark.slow
@pytest.mark.usefixtures("with_llama_cpp")
def test_a_lender_is_started_again_while_its_group_keeps_running(user):
    target, secrets = write_gguf(user.home / "target.gguf", "lfm2"), {"secret_file": str(user.secret)}
    groups = {"main": {"port": 0, "lenders": 1, "n_gpu_layers": 3, "served_model_name": "target"}}
    launcher = user.launch(target=target, groups=groups, secrets=secrets)
    url, group = user.replica()["address"], user.process("main")
    text = complete(url)
    assert "3 of 5 layers are on lender-0" in user.run("logs", "main").stdout
    user.process("main-lender-0").kill()
    user.await_restart(1, "main-lender-0")
    wait_until(lambda: user.run("logs", "main").stdout.count("ready: ") == 2, PATIENCE_S)
    assert (complete(url), user.process("main")) == (text, group)
    wait_until(lambda: user.run("status").exit_code == 0, PATIENCE_S)
    ours = launcher.children(recursive=True)
    assert user.run("stop").exit_code == 0
    wait_until(lambda: gone(ours), PATIENCE_S)


@pytest.mark.slow
def test_a_group_of_pipeline_stages_starts_again_when_one_is_killed(user):
    user.launch(groups={"main": {"port": 0, "ranks": 2, "pipeline_parallel_size": 2}}, workers={"pool": {}})
    url = user.replica()["address"]
    text = complete(url)
    assert "PIPELINE STAGE" in user.run("status", url).stdout
    user.process("main.rank1").kill()
    user.await_restart(1)
    assert complete(url) == text


def test_preflight_names_everything_that_is_wrong_and_starts_nothing(user):
    user.secret.chmod(0o644)
    other = write_target(user.home / "other", seed=5)
    with socket.create_server(("127.0.0.1", 0)) as foreign:
        port = foreign.getsockname()[1]
        file = user.write(
            hosts={"a": {}, "b": {"target": str(other)}, "c": {"python": "/no/python"}},
            groups={"main": {"ranks": ["a", "b", "c"], "port": port}, "wide": {"ranks": ["a"] * 5, "port": 0}},
            workers={"pool": {"hosts": ["b"], "drafter": "nowhere"}},
            secrets={"secret_file": str(user.secret), "api_key_file": SECRET},
        )
        assert user.start(file).wait() == 3
    red = "\n".join(line for line in user.output().splitlines() if "FAIL" in line)
    for said in ("chmod 600", "digest of target", "/no/python", "nowhere", "heads", f"process {psutil.Process().pid} "):
        assert said in red
    assert SECRET not in user.output()
    assert [log.name for log in user.home.glob("dspark/test/*.log")] == ["launcher.log"]


@pytest.mark.expensive
def test_the_first_token_under_a_host_name_and_a_rate_limit(user):
    user.launch(allowed_host=["*.example.org"], requests_per_minute=2)
    assert not all(probes.request_token(user.replica()["address"], None, "a.example.org", 120) for _ in range(5))


@pytest.mark.expensive
def test_a_role_that_ends_while_loading_ends_the_launch_with_its_last_words(user):
    unseen_by_preflight = {"RANK": "x", "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0"}
    assert user.start(user.write(env=unseen_by_preflight)).wait() == 1
    assert "RANK='x' in the environment is not a number" in user.run("status").stdout


@pytest.mark.slow
def test_a_rolling_upgrade_loses_no_request_and_a_bad_one_is_taken_back(user):
    def upgrade(**pool):
        user.write(workers={"pool": {"replicas": 2, **pool}})
        user.run("restart", "pool")

    def ask():
        texts = []
        while not over.wait(0.05):
            texts.append(complete(user.replica()["address"], 100))
        return texts

    launcher = user.launch(workers={"pool": {"replicas": 2}})
    group, over = user.process("main"), threading.Event()
    new = str(write_drafter(user.home / "v2", user.pair.target, seed=7))
    unfit = str(write_drafter(user.home / "v3", write_target(user.home / "wide", hidden_size=128)))
    weights = write_drafter(user.home / "v4", user.pair.target) / "model.safetensors"
    tensors = load(weights.read_bytes())
    del tensors["fc.weight"]  # only a worker that loads it can tell
    save_file(tensors, weights)
    with ThreadPoolExecutor() as clients:
        asking = [clients.submit(ask) for _ in range(2)]
        try:
            upgrade(drafter=new)
            second = user.process("pool-1")
            with pytest.raises(UserError, match="nothing was restarted"):
                upgrade(drafter="nowhere")
            with pytest.raises(UserError, match="dspark apply"):
                upgrade(port=7777)
            with pytest.raises(UserError, match=r"(?s)nothing was restarted.*hidden_size is 128"):
                upgrade(drafter=unfit)
            with pytest.raises(UserError, match="pool-0 runs with its old settings"):
                upgrade(drafter=str(weights.parent))
        finally:
            over.set()
    texts = [text for client in asking for text in client.result()]
    print(f"{len(texts)} requests during the upgrades")
    assert len(set(texts)) == 1
    assert (user.process("main"), user.process("pool-1")) == (group, second)
    assert all(new in user.process(role).cmdline() for role in ("pool-0", "pool-1"))
    user.await_pool(2)
    ours = launcher.children(recursive=True)
    launcher.send_signal(signal.SIGINT)
    assert launcher.wait() == 0
    assert gone(ours)


@pytest.mark.slow
def test_a_killed_agent_and_a_hung_role_are_replaced_until_the_attempts_are_used_up(user):
    target = shutil.copytree(user.pair.target, user.home / "target")
    launcher = user.launch(target=str(target), restart={"attempts": 3}, deadlines=PATIENT | {"health_s": 8})
    for count, hurt in enumerate((lambda role: role.parent().kill(), psutil.Process.suspend), 1):
        role = user.process("main")
        hurt(role)
        user.await_restart(count)
        assert gone([role])
    (target / "config.json").unlink()
    user.process("main").kill()
    assert launcher.wait(300) == 1
    assert (user.replica()["restarts"], user.record()["state"]) == (3, "failed")


@pytest.mark.expensive
def test_no_role_is_started_only_after_another_is_ready(user):
    """A launch therefore takes about as long as its slowest role."""

    def started():
        replicas = user.record().get("replicas", {}).values()
        return [role["pid"] for replica in replicas for role in replica["roles"].values() if role["pid"]]

    groups, workers = {"main": {"ranks": 2, "port": 0}}, {"pool": {"ranks_per_worker": 2}}
    launcher = user.start(user.write(groups=groups, workers=workers))
    first = psutil.Process(wait_until(started, PATIENCE_S)[0])
    first.suspend()
    try:
        wait_until(lambda: len(started()) == 4, 100)
    finally:
        first.resume()
    user.await_ready(launcher)
    user.await_pool(1)


@pytest.mark.slow
def test_twenty_groups_at_once_and_nothing_outlives_a_killed_launcher(user):
    files = [user.write(f"c{n}", groups={"main": {"replicas": 5, "ranks": 2, "port": 0}}) for n in range(4)]
    for file, launcher in [(file, user.start(file)) for file in files]:
        user.await_ready(launcher, file.stem)
    groups = [group for file in files for group in user.record(file.stem)["replicas"].values()]
    assert len({group["address"] for group in groups if not group["restarts"]}) == 20
    ours = [process for launcher in user.launchers for process in launcher.children(recursive=True)]
    psutil.Process(groups[0]["roles"]["main-0.rank1"]["pid"]).suspend()
    began = time.monotonic()
    for launcher in user.launchers:
        launcher.kill()
    wait_until(lambda: gone(ours), 60)
    print(f"{len(ours)} processes were gone after {time.monotonic() - began:.1f} s")
    assert "its launcher is gone" in user.run("status", "c0").stdout
