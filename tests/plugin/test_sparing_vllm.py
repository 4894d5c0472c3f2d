"""Tests in a real vLLM: outages, the ends of long prompts, its adaptive rule, and a recording of its own drafter."""

import json
import os
import random
import signal

import numpy as np
import pytest
import torch
from typer.testing import CliRunner

from dspark.app.cli import app
from dspark.app.serving.local_worker import LocalWorker
from dspark.drafters.blocks.drafter import BlockDrafter
from dspark.models.engines.on_torch.loading import load_target
from dspark.models.segments import Segment
from dspark.random_models.tiny_pair import write_drafter, write_target
from dspark.startup.speculative import EMBEDDED_DRAFTER
from dspark.targets.source import open_target
from dspark.training import portable
from dspark_vllm import recording
from dspark_vllm.tap_plan import HIT_MARGIN_TOKENS
from dspark_workers.server import build
from tests.conftest import TinyPair, worker_arguments
from tests.plugin.real_vllm import NEEDS_RIG, PATIENCE_S, PROMPTS, VERIFIED, check_greedy, in_python, remote, vllm
from tests.support.processes import wait_until
from tests.support.settings import worker_settings
from tests.support.worker_thread import serving

pytestmark = NEEDS_RIG
DEPTH, TAIL = 3, 32


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    """Its drafter reads only the last positions."""
    root = tmp_path_factory.mktemp("pair")
    target = write_target(root / "target", scale=0.04, head_dim=32, max_position_embeddings=2048)
    file = write_drafter(root / "drafter", target, max_context=2048) / "config.json"
    raw = json.loads(file.read_text())
    windows = {"layer_types": ["sliding_attention"] * len(raw["layer_types"]), "sliding_window": TAIL}
    file.write_text(json.dumps(raw | windows))
    return TinyPair(target, file.parent)


def steps_with_fillers(server):
    """Once no request runs. The plugin's own series count real drafts only."""
    wait_until(lambda: server.count("dspark:tap_memory_bytes", "running") == 0, PATIENCE_S, interval_s=1)
    return (server.count("vllm:spec_decode_num_draft_tokens_total") - server.count(f"dspark:{VERIFIED}")) / DEPTH


def check_outage(pair, server, workers, successor):
    stream = server.stream(PROMPTS[1], 200)
    answer = next(stream) + next(stream)
    os.kill(server.worker.pid, signal.SIGKILL)
    wait_until(lambda: server.count("dspark:target_only_steps_total", "worker_down") >= 12, PATIENCE_S, interval_s=1)
    verified = server.count(f"dspark:{VERIFIED}")
    workers.write_text(successor)
    check_greedy(pair, PROMPTS[1:2], [answer + [token for piece in stream for token in piece]], 200)
    fillers, down = steps_with_fillers(server), server.count("dspark:target_only_steps_total", "worker_down")
    later = server.count(f"dspark:{VERIFIED}") - verified
    print(f"{down} steps without a worker, {fillers:.2f} with fillers; {later} drafts verified after it")
    assert fillers < 4
    assert later > 0


def check_long_prompt(pair, server, rows):
    rows.clear()
    prompt, cached = random.Random(0).choices(range(256), k=1500), server.count("dspark:tap_memory_bytes")
    (answer,) = server.complete([prompt], 8)
    check_greedy(pair, [prompt], [answer], 8)
    model = load_target(open_target(str(pair.target)), device="cpu", dtype=torch.float32)
    first = min(rows)
    assert first == 1456  # the start of the block in which the prompt's last TAIL positions begin
    wanted = model.forward(model.new_cache(1, 1500), [Segment(0, 0, prompt)], tap_layers=(0, 2)).taps.float()[first:]
    seen = torch.from_numpy(np.stack([rows[at] for at in range(first, 1500)])).view(torch.bfloat16).float()
    assert ((seen - wanted).norm(dim=1) / wanted.norm(dim=1)).max() < 0.004  # one step of bf16 in every feature
    wait_until(lambda: server.count("dspark:tap_memory_bytes", "running") == 0, PATIENCE_S, interval_s=1)
    kept = (server.count("dspark:tap_memory_bytes") - cached) / 256
    assert kept == pytest.approx(TAIL + HIT_MARGIN_TOKENS, abs=32)


@pytest.mark.parametrize("asynchronous", "01")
def test_an_outage_costs_no_rows_and_a_long_prompt_brings_only_its_end(pair, tmp_path, monkeypatch, asynchronous):
    monkeypatch.setenv("DSPARK_RIG_ASYNC", asynchronous)
    rows, add_taps, workers = {}, BlockDrafter.add_taps, tmp_path / "workers"

    def noting(drafter, slot, first, taps):
        rows.update(enumerate(np.array(taps), first))
        add_taps(drafter, slot, first, taps)

    monkeypatch.setattr(BlockDrafter, "add_taps", noting)
    first = LocalWorker(worker_arguments(pair, dtype="fp32"), restart=False)
    second = build(worker_settings("tcp://127.0.0.1:0", str(pair.target), pair.drafter, threads=1))
    workers.write_text(first.endpoint)
    config = remote(pair, None, depth=DEPTH, plugin={"workers": [], "workers_file": str(workers)})
    sizes = ("--max-model-len", 2048, "--max-num-batched-tokens", 300)
    sizes += ("--distributed-executor-backend", "mp" if asynchronous == "1" else "uni")  # the scheduler runs ahead
    first.start()
    try:
        with serving(second) as address, vllm(pair.target, *sizes, speculative=config, worker=first) as server:
            first.wait_ready(PATIENCE_S)
            wait_until(lambda: server.count("dspark:worker_up"), PATIENCE_S, interval_s=1)
            check_outage(pair, server, workers, address)
            check_long_prompt(pair, server, rows)
            assert server.count("dspark:target_only_steps_total", "plugin_error") == 0
    finally:
        first.stop()


def test_vllm_divides_drafts_as_the_proof_assumes_and_has_graphs_for_an_outage(pair):
    found = in_python("adaptive_rule.py", pair.target, pair.drafter)
    assert found == {"differences": 0, "graphs": {"4": 4, "1": 4}}


def test_a_replay_of_vllms_own_drafts_tells_a_right_network_from_wrong_ones(tmp_path, monkeypatch):
    name, export, file = "HuggingFaceTB/SmolLM2-135M-Instruct", tmp_path / "export", tmp_path / "rounds"
    source, add_taps = open_target(name), BlockDrafter.add_taps
    portable.export(EMBEDDED_DRAFTER, source, export)
    answers = in_python("record_rounds.py", name, export, file)["texts"]
    for tokens, answer in zip(sorted(text.tokens for text in recording.read(file)[1]), sorted(answers), strict=True):
        assert tokens[: len(answer) - 1] == answer[:-1]

    def exit_code(label, change):
        monkeypatch.setattr(BlockDrafter, "add_taps", lambda *given: add_taps(*given[:3], change(given[3])))
        worker = build(worker_settings("tcp://127.0.0.1:0", name, export, threads=1, copy=False))
        with serving(worker) as address:
            result = CliRunner().invoke(app, ["check", address, "--timeout", "60", "--replay", str(file)])
        print(label, *(line for line in result.stdout.splitlines() if "agree" in line or "tcp:" in line), sep="\n")
        return result.exit_code

    assert exit_code("right", lambda taps: taps) == 0
    assert exit_code("layers in another order", lambda taps: np.roll(taps, source.config.hidden_size, 1)) == 1
