"""The plugin in `vllm serve`, through HTTP."""

import json
import os
import re
import shutil
import signal

import numpy as np
import pytest
import torch

from dspark.app.launcher import state
from dspark.app.serving.local_worker import free_port
from dspark.drafters.blocks.drafter import BlockDrafter
from dspark.drafters.mtp.drafter import MtpDrafter
from dspark.models.engines.on_torch.loading import load_target
from dspark.models.segments import FINAL_NORM, Segment
from dspark.random_models.tiny_pair import hf_config, write_drafter, write_target, write_target_with_mtp_head
from dspark.startup.speculative import EMBEDDED_DRAFTER
from dspark.targets.source import open_target
from dspark.training import portable
from dspark_workers.server import build
from tests.conftest import TinyPair
from tests.dspark.drafters.deepseek_v4.checkpoints import CODED, write_model
from tests.lab.proof.chi_square import chi_square
from tests.plugin.real_vllm import (
    ACCEPTED,
    NEEDS_RIG,
    PATIENCE_S,
    PROMPTS,
    SMALL,
    VERIFIED,
    check_greedy,
    in_python,
    in_rig,
    is_shown,
    logits_of,
    remote,
    vllm,
    with_plugin,
)
from tests.support.processes import wait_until
from tests.support.settings import worker_settings
from tests.support.worker_thread import serving

pytestmark = NEEDS_RIG


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    root = tmp_path_factory.mktemp("pair")
    target = write_target(root / "target", scale=0.04, head_dim=32)  # the smallest head of vLLM's CPU attention
    return TinyPair(target, write_drafter(root / "drafter", target))


def check_killed_worker(pair, server):
    stream = server.stream(PROMPTS[1], 32)
    answer = next(stream) + next(stream)
    os.kill(server.worker.pid, signal.SIGKILL)
    check_greedy(pair, PROMPTS[1:2], [answer + [token for piece in stream for token in piece]], 32)
    assert server.count("dspark:target_only_steps_total", "worker_down") > 0


def check_ranks(pair, server):
    check_greedy(pair, PROMPTS[::3], server.complete(PROMPTS[::3]))
    # Ranks with different q would go on with different texts, and the rows would be those of neither.
    body = server.body(PROMPTS[0], 16, temperature=1.0, logprobs=0)
    (choice,) = server.http.post("/v1/completions", json=body).json()["choices"]
    wanted = logits_of(pair, PROMPTS[0] + choice["token_ids"])[-17:-1].log_softmax(-1)
    assert choice["logprobs"]["token_logprobs"] == pytest.approx(
        wanted[range(16), choice["token_ids"]].tolist(), abs=1e-2
    )
    check_killed_worker(pair, server)


def check_law(pair, server, requests):
    """Check that each token's place in the target's cumulative distribution is uniform."""
    prompt, rng = PROMPTS[0], np.random.default_rng(0)
    answers = server.complete([prompt], 100, temperature=1.3, n=requests, seed=1)

    def against(temperature):
        places = []
        for answer in answers:
            rows = (logits_of(pair, prompt + answer)[len(prompt) - 1 : -1].double() / temperature).softmax(-1).numpy()
            places += [p[p > p[token]].sum() + rng.random() * p[token] for p, token in zip(rows, answer, strict=True)]
        return chi_square([[(seen, len(places) / 8) for seen in np.histogram(places, 8, (0, 1))[0]]])

    right, wrong = against(1.3), against(1.0)
    print(f"law of {100 * requests} tokens: {right}; against another temperature: {wrong}")
    assert right.p > 1e-3 > wrong.p


def test_vllm_alone_writes_the_greedy_texts_that_the_other_tests_expect(pair):
    with vllm(pair.target) as server:
        check_greedy(pair, PROMPTS, server.complete(PROMPTS))


class TestOneRank:
    @pytest.fixture(scope="class")
    def server(self, pair):
        with with_plugin(pair, "--num-gpu-blocks-override", 7) as server:
            yield server

    def test_greedy_texts_are_unchanged_and_drafts_are_counted(self, pair, server):
        check_greedy(pair, PROMPTS, server.complete(PROMPTS))
        assert 0 < server.count(f"dspark:{ACCEPTED}") <= server.count(f"vllm:{ACCEPTED}")

    def test_a_cached_prefix_drafts_as_well_as_a_fresh_one(self, server):
        def counts():
            restored = server.count("dspark:tap_positions_total", "restored")
            return np.array([server.count(f"dspark:{ACCEPTED}"), restored])

        gains = []
        for _ in range(2):
            before = counts()
            server.complete([PROMPTS[9][::-1]], 24)
            gains.append((counts() - before).tolist())
        accepted = gains[0][0]
        assert gains == [[accepted, 0], [accepted, 64]]
        assert accepted > 0

    def test_preempted_requests_go_on(self, pair, server):
        before, prompts = server.count("vllm:num_preemptions_total"), [prompt[-22:] for prompt in PROMPTS[3:7]]
        check_greedy(pair, prompts, server.complete(prompts, 24), 24)
        assert server.count("vllm:num_preemptions_total") > before

    def test_an_aborted_request_gives_its_lease_back(self, server):
        stream = server.stream(PROMPTS[0], 120)
        next(stream)
        assert server.count("dspark:tap_memory_bytes", "running") > 0
        stream.close()
        wait_until(
            lambda: server.count("dspark:pool_leases") == server.count("dspark:tap_memory_bytes", "running") == 0,
            PATIENCE_S,
            interval_s=1,
        )

    def test_sampled_tokens_have_the_targets_law(self, pair, server):
        check_law(pair, server, 4)

    def test_a_killed_worker_costs_no_token_and_its_successor_drafts(self, pair, server):
        check_killed_worker(pair, server)
        wait_until(
            lambda: server.count("dspark:worker_reconnects_total") and server.count("dspark:worker_up"),
            PATIENCE_S,
            interval_s=1,
        )
        before = server.count(f"dspark:{ACCEPTED}")
        server.complete(PROMPTS[:2])
        assert server.count(f"dspark:{ACCEPTED}") > before


def test_no_draft_is_verified_in_a_batch_that_the_workers_have_no_room_for(pair):
    with with_plugin(pair, plugin={"worker_slots": 1}) as server:
        long = server.stream(PROMPTS[0], 60)
        answer = next(long)
        check_greedy(pair, PROMPTS[:3], server.complete(PROMPTS[:3]))
        check_greedy(pair, PROMPTS[:1], [answer + [token for piece in long for token in piece]], 60)
        wait_until(lambda: server.count("dspark:pool_leases") == 0, PATIENCE_S, interval_s=1)
        assert server.count("dspark:target_only_steps_total", "load") >= 4 * 10
        # Rounds with fillers would count for vLLM only.
        rounds = server.count("vllm:spec_decode_num_drafts_total")
        assert 10 < rounds <= server.count("dspark:spec_decode_num_drafts_total")


def test_taps_are_refused_with_fast_prefill(pair, capfd):
    with pytest.raises(AssertionError, match="vLLM has ended"), with_plugin(pair, "--kv-sharing-fast-prefill"):
        pass
    assert "cannot take taps with --kv-sharing-fast-prefill" in "".join(capfd.readouterr())


def test_a_draft_model_drafts_through_chunks_cache_hits_and_preemption(sibling_pair, capfd):
    pair, short = sibling_pair, [prompt[-22:] for prompt in PROMPTS[3:7]]
    with vllm(pair.target) as server:
        long_alone, short_alone = server.complete(PROMPTS[9:]), server.complete(short, 24)
    with with_plugin(pair, "--num-gpu-blocks-override", 7, dtype="auto", stop_below=0) as server:
        accepted = []
        for _ in range(2):
            assert server.complete(PROMPTS[9:]) == long_alone
            accepted.append(server.count(f"dspark:{ACCEPTED}"))
        assert server.count("vllm:prefix_cache_hits_total") == 64
        assert accepted[1] == 2 * accepted[0] > 0
        assert server.complete(short, 24) == short_alone
        assert server.count("vllm:num_preemptions_total") > 0
        verified = server.count("dspark:spec_decode_num_verified_tokens_total")
        assert verified / 2 < server.count(f"dspark:{ACCEPTED}") <= server.count(f"vllm:{ACCEPTED}")
        assert server.count("dspark:target_only_steps_total", "discarded") == 0
        assert "dspark:tap_" not in server.http.get("/metrics").text
    printed = "".join(capfd.readouterr())
    with capfd.disabled():
        print(*filter(is_shown, printed.splitlines()), sep="\n")
    assert "auxiliary layers" not in printed


def test_a_grammar_holds_with_drafts_and_with_fillers(pair):
    letters = {"structured_outputs": {"regex": "[a-zA-Z0-9 ]{200}"}}
    tokenizer = open_target(str(pair.target)).tokenizer()
    allowed = torch.tensor([i for i, piece in enumerate(tokenizer.pieces) if re.fullmatch(b"[a-zA-Z0-9 ]", piece)])
    with with_plugin(pair) as server:
        drafted = server.complete(PROMPTS[:4], 24, **letters)
        os.kill(server.worker.pid, signal.SIGKILL)
        assert server.complete(PROMPTS[:4], 24, **letters) == drafted
        assert server.count("dspark:target_only_steps_total", "worker_down") > 0
    for prompt, answer in zip(PROMPTS[:4], drafted, strict=True):
        assert answer == allowed[logits_of(pair, prompt + answer)[-25:-1, allowed].argmax(-1)].tolist()


def test_q_rows_keep_the_targets_law_in_a_group_that_the_launcher_starts(pair, tmp_path, monkeypatch):
    port, file = free_port(), tmp_path / "cluster.yaml"
    own = {"draft_deadline_ms": 20_000}
    config = {"num_speculative_tokens": 3, "draft_sample_method": "probabilistic", "speculator_options": own}
    file.write_text(
        json.dumps(
            {
                "target": str(pair.target),
                "groups": {"main": {"engine": "vllm", "port": port, "args": SMALL, "speculative_config": config}},
                "workers": {"pool": {"drafter": str(pair.drafter), "dtype": "fp32", "threads": 1}},
                "deadlines": {"health_s": 120},
            }
        )
    )
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    with in_rig(["python", "-m", "dspark.cli", "launch", file], port) as server:
        wait_until(lambda: server.count("dspark:worker_up"), PATIENCE_S, interval_s=1)
        check_law(pair, server, 4)
        assert server.count(f"dspark:{ACCEPTED}") > 100
        assert server.count("dspark:draft_audits_total", "passed") > 0


def test_vllm_serves_behind_the_router_and_finishes_its_stream_at_a_stop(pair, tmp_path, monkeypatch):
    port = free_port()
    file = tmp_path / "cluster.yaml"
    group = {"engine": "vllm", "args": SMALL, "served_model_name": "tiny"}
    cluster = {"target": str(pair.target), "router": {"port": port}, "groups": {"main": group}}
    file.write_text(json.dumps(cluster | {"deadlines": {"health_s": 120, "stop_s": 600}}))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    folder = state.ClusterFolder("cluster")
    body = {"model": "tiny", "prompt": PROMPTS[0], "max_tokens": 40, "temperature": 0, "ignore_eos": True}
    with in_rig(["python", "-m", "dspark.cli", "launch", file], port) as server:
        wait_until(lambda: folder.record()["state"] == "running", PATIENCE_S, interval_s=1)
        with server.http.stream("POST", "/v1/completions", json=body | {"stream": True}) as stream:
            folder.ask("stop")
            assert b'"finish_reason":"length"' in stream.read()


def test_stages_without_asynchronous_scheduling_are_refused_at_start(pair, capfd):
    start = with_plugin(pair, "--pipeline-parallel-size", 2, "--no-async-scheduling")
    with pytest.raises(AssertionError, match="vLLM has ended"), start:
        pass
    assert "needs asynchronous scheduling" in "".join(capfd.readouterr())


def test_two_pipeline_stages_serve_with_asynchronous_scheduling(pair, monkeypatch):
    monkeypatch.setenv("DSPARK_RIG_ASYNC", "1")
    with with_plugin(pair, "--pipeline-parallel-size", 2, method="probabilistic") as server:
        check_ranks(pair, server)


def test_taps_reach_the_worker_through_three_pipeline_stages(pair, monkeypatch):
    """Wrong taps would leave the text right. The first tap crosses the middle stage, and the last stage has its own."""
    monkeypatch.setenv("DSPARK_RIG_ASYNC", "1")
    monkeypatch.setenv("VLLM_PP_LAYER_PARTITION", "1,1,2")
    rows, add_taps = {}, BlockDrafter.add_taps

    def recording(drafter, slot, first, taps):
        rows.update(enumerate(np.array(taps), first))
        add_taps(drafter, slot, first, taps)

    monkeypatch.setattr(BlockDrafter, "add_taps", recording)
    worker = build(worker_settings("tcp://127.0.0.1:0", str(pair.target), pair.drafter, threads=1, copy=False))
    with (
        serving(worker) as address,
        vllm(pair.target, "--pipeline-parallel-size", 3, speculative=remote(pair, address)) as server,
    ):
        wait_until(lambda: server.count("dspark:worker_up"), PATIENCE_S, interval_s=1)
        (answer,) = server.complete(PROMPTS[9:], 16)
    check_greedy(pair, PROMPTS[9:], [answer], 16)
    assert len(rows) >= len(PROMPTS[9]) + 10
    model = load_target(open_target(str(pair.target)), device="cpu", dtype=torch.float32)
    text = (PROMPTS[9] + answer)[: len(rows)]
    wanted = model.forward(model.new_cache(1, len(text)), [Segment(0, 0, text)], tap_layers=(0, 2)).taps.float()
    seen = torch.from_numpy(np.stack([rows[position] for position in range(len(text))])).view(torch.bfloat16).float()
    error, swapped = (((seen - taps).norm(dim=1) / taps.norm(dim=1)) for taps in (wanted, wanted.roll(64, 1)))
    print(f"taps of {len(text)} positions: at most {error.max():.1e} off, and at least {swapped.min():.2f} if swapped")
    assert error.max() < 0.004  # one step of bf16 in every feature
    assert swapped.min() > 0.04


def test_a_worker_drafts_with_the_mtp_head_of_a_hybrid_target(tmp_path, monkeypatch, capfd):
    """vLLM's CPU kernels for recurrent layers know only bf16, so a near tie may go either way. The taps show more than
    the text would: a rejected draft that stayed in a state would move all that follow."""
    # The smallest heads that those kernels take.
    sizes = {"key_head_dim": 64, "value_head_dim": 64, "num_key_heads": 1, "num_value_heads": 2}
    target = write_target_with_mtp_head(tmp_path / "target", **{f"linear_{name}": size for name, size in sizes.items()})
    rows, told = {}, {}
    for name, seen in (("add_taps", rows), ("add_tokens", told)):

        def recording(drafter, slot, first, more, seen=seen, add=getattr(MtpDrafter, name)):  # noqa: B008
            seen.update(enumerate(np.array(more).tolist(), first))
            add(drafter, slot, first, more)

        monkeypatch.setattr(MtpDrafter, name, recording)
    worker = build(worker_settings("tcp://127.0.0.1:0", str(target), None, threads=1, stop_below=0.0))
    options = ("--dtype", "bfloat16", "--language-model-only", "--enable-prefix-caching")
    options += ("--max-model-len", 512, "--max-num-batched-tokens", 256)
    prompt = [token for prompt in PROMPTS[6:] for token in prompt]
    answers = []
    reused = []
    with serving(worker) as address:
        own = {"workers": [address], "draft_deadline_ms": 20_000}
        with vllm(target, *options, speculative={"method": "dspark_remote", "speculator_options": own}) as server:
            wait_until(lambda: server.count("dspark:worker_up"), PATIENCE_S, interval_s=1)
            for _ in range(2):
                answers += server.complete([prompt], 48)
                reused.append(check_taps(target, prompt + answers[-1], told, rows))
            wait_until(lambda: server.count("dspark:pool_leases") == 0, PATIENCE_S, interval_s=1)
            accepted, verified = (server.count(f"dspark:{name}") for name in (ACCEPTED, VERIFIED))
            hits = server.count("vllm:prefix_cache_hits_total")
            restored = server.count("dspark:tap_positions_total", "restored")
    printed = "".join(capfd.readouterr())
    with capfd.disabled():
        print(*(line for line in printed.splitlines() if line.startswith("taps of")), sep="\n")
        print(f"{accepted} of {verified} drafts accepted; {hits} tokens hit, {restored} taps restored")
    assert verified / 5 < accepted < verified
    assert restored == hits > 0
    assert reused[0] == 0 < reused[1] <= len(prompt)
    assert "drafts come from the MTP head" in printed
    assert "auxiliary layers" not in printed
    assert "Qwen3_5MTP" not in printed


def check_taps(target, text, told, rows):
    """Check the tokens and taps that a worker received for `text`, by position, and clear both records.

    Return the number of leading positions that came without taps, because the worker still had them in its KV cache.
    """
    assert [told[position] for position in range(len(rows))] == text[: len(rows)]
    assert len(rows) >= len(text) - 8
    model = load_target(open_target(str(target)), device="cpu", dtype=torch.float32)
    wanted = model.forward(model.new_cache(1, len(text)), [Segment(0, 0, text[: len(rows)])], tap_layers=(FINAL_NORM,))
    first = min(position for position, row in rows.items() if row)
    seen = torch.tensor([rows[at] for at in range(first, len(rows))], dtype=torch.uint16).view(torch.bfloat16).float()
    error = (seen - wanted.taps[first:].float()).norm(dim=1) / seen.norm(dim=1)
    print(f"taps of {len(seen)} positions: at most {error.max():.1e} off")
    assert error.max() < 0.03  # bf16 makes up to 0.01, and a token too many in the text 0.15
    told.clear()
    rows.clear()
    return first


def test_two_ranks_serve_a_family_that_our_engine_does_not_know(pair, tmp_path):
    target = shutil.copytree(pair.target, tmp_path / "target")
    like_llama = hf_config("GraniteForCausalLM", head_dim=32, attention_multiplier=32**-0.5)
    (target / "config.json").write_text(json.dumps(like_llama))
    with with_plugin(TinyPair(target, pair.drafter), "--tensor-parallel-size", 2, method="probabilistic") as server:
        check_ranks(pair, server)


def test_the_taps_of_deepseek_v4_are_the_means_of_its_streams_behind_the_layers_that_its_drafter_names(tmp_path):
    plain = {"compress_ratios": [0] * 7, "mlp_layer_types": ["moe"] * 4, "rope_scaling": None}
    plain["num_experts_per_tok"] = CODED["n_routed_experts"]  # so that no rounding chooses another expert
    errors = in_python("v4_taps.py", write_model(tmp_path / "v4", CODED | plain))
    mean, first, head = (np.array(errors[name]) for name in ("mean", "first", "head"))
    own = np.eye(4, dtype=bool)[CODED["dspark_target_layer_ids"]]  # the last of them is the last layer
    print(f"means: {mean[own]}; other layers: {mean[~own].min()}; first stream: {first.min()}; hc_head: {head.min()}")
    assert mean[own].max() < 0.03  # vLLM's streams are bf16
    assert min(mean[~own].min(), first.min(), head.min()) > 0.1


def test_an_export_is_accepted_as_often_from_our_worker_as_from_vllms_own_drafter(tmp_path):
    name, export = "HuggingFaceTB/SmolLM2-135M-Instruct", tmp_path / "export"
    source = open_target(name)
    portable.export(EMBEDDED_DRAFTER, source, export)
    questions = ["Why is the sky blue?", "Write a Python function that adds two numbers.", "How do I make tea?"]
    prompts = [source.tokenizer().encode_chat([{"role": "user", "content": text}]) for text in questions]
    results = []
    for start in (
        vllm(name, speculative={"method": "dspark", "model": str(export), "num_speculative_tokens": 5}),
        with_plugin(TinyPair(name, export), depth=5),
    ):
        with start as server:
            results.append((server.complete(prompts, 32), server.count("vllm:spec_decode_num_drafts_total")))
    (own_texts, own_rounds), (texts, rounds) = results
    print(f"rounds for {3 * 31} tokens: {own_rounds} in process, {rounds} remote")
    assert texts == own_texts
    assert rounds == pytest.approx(own_rounds, abs=2)  # taps travel in bf16
    assert rounds < 0.8 * 3 * 31
