"""The plugin in `vllm serve`, while a trainer puts the engine to sleep and replaces its weights.

On a CPU, vLLM's sleep pauses the scheduler, aborts the requests and resets the prefix cache, but frees no memory.
"""

from dspark.random_models.tiny_pair import write_drafter, write_noisy_copy, write_target
from tests.conftest import TinyPair
from tests.plugin.real_vllm import ACCEPTED, NEEDS_RIG, PROMPTS, check_greedy, with_plugin
from tests.support.processes import wait_until

pytestmark = NEEDS_RIG

TOKENS = 16


def test_one_worker_drafts_through_sleep_and_new_weights(tmp_path, monkeypatch):
    monkeypatch.setenv("VLLM_SERVER_DEV_MODE", "1")
    monkeypatch.setenv("VLLM_RELOAD_MODE", "layerwise")  # the CPU backend repacks weights, which rules out "direct"
    first = write_target(tmp_path / "step0", scale=0.04, head_dim=32)
    drafter = write_drafter(tmp_path / "drafter", first)
    steps = [TinyPair(write_noisy_copy(tmp_path / f"step{seed}", first, seed), drafter) for seed in (1, 2)]
    prompts = [PROMPTS[9], PROMPTS[1]]

    def post(path, **arguments):
        server.http.post(path, **arguments).raise_for_status()

    def roll_out(step):
        accepted = server.count(f"dspark:{ACCEPTED}")
        answers = server.complete(prompts, TOKENS)
        check_greedy(step, prompts, answers, TOKENS)
        assert server.count(f"dspark:{ACCEPTED}") > accepted
        return answers

    # The worker has a checkpoint that vLLM never serves.
    line = {"checkpoint_line": "run"}
    with with_plugin(steps[0], plugin=line, worker_pair=TinyPair(first, drafter), **line) as server:
        worker_pid = server.worker.pid
        old_answers = roll_out(steps[0])

        stream = server.stream(PROMPTS[0], 120)
        next(stream)
        post("/sleep", params={"level": 2})
        assert server.http.get("/is_sleeping").json()["is_sleeping"]
        assert sum(map(len, stream)) < 119
        post("/wake_up", params={"tags": "weights"})
        post("/collective_rpc", json={"method": "reload_weights", "kwargs": {"weights_path": str(steps[1].target)}})
        post("/wake_up")
        assert roll_out(steps[1]) != old_answers

        post("/pause", params={"mode": "wait"})
        post("/collective_rpc", json={"method": "reload_weights", "kwargs": {"weights_path": str(steps[0].target)}})
        post("/reset_prefix_cache")
        post("/resume")
        assert roll_out(steps[0]) == old_answers

        wait_until(lambda: server.count("dspark:pool_leases") == 0, interval_s=1)
        assert server.worker.pid == worker_pid
        assert server.count("dspark:target_only_steps_total", "worker_down") == 0
        assert server.count("dspark:tap_positions_total", "restored") == 0
