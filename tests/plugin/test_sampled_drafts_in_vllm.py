"""Sampled drafts in `vllm serve`, replayed token by token with dspark's exact verification.

A request's seed fixes vLLM's random numbers, and the worker runs in this process, where its proposals can be recorded.
So the right answer is known, and every token is compared with it.
"""

import random

import numpy as np
import torch

from dspark.drafters.blocks.drafter import BlockDrafter
from dspark.models.engines.on_torch.loading import load_target
from dspark.models.segments import Segment
from dspark.random_models.tiny_pair import write_drafter, write_target
from dspark.sampling.dyadic import greedy_row
from dspark.sampling.processors import SamplingPolicy, target_row
from dspark.targets.source import open_target
from dspark_vllm.requests import new_request
from dspark_workers.server import build
from tests.conftest import TinyPair
from tests.lab.fake_vllm import request_data
from tests.plugin.real_vllm import ACCEPTED, NEEDS_RIG, PATIENCE_S, PROMPTS, logits_of, remote, vllm
from tests.plugin.sampler.cases import DEPTH, FILLER
from tests.plugin.sampler.random_numbers import coin_at, exact_round, noise_words_at
from tests.support.drafts import tamper
from tests.support.processes import wait_until
from tests.support.settings import worker_settings
from tests.support.worker_thread import serving

pytestmark = NEEDS_RIG

LONG_PROMPT = random.Random(0).choices(range(256), k=200)
"""It takes four chunks, while the other requests decode."""
REQUESTS = [
    (PROMPTS[0], 40, {"temperature": 1.3, "seed": 1}),
    (PROMPTS[1], 40, {"temperature": 0.7, "seed": 2}),
    (LONG_PROMPT, 24, {"temperature": 1.0, "seed": 3}),
]
SHORT_TEXTS_END = 64


def replay(pair, prompt, length, sampling, proposals, *, with_q=True):
    """Return the answer of exact arithmetic. `proposals` are by the worker's seed and the anchor's position."""
    seed = sampling["seed"]
    policy = SamplingPolicy(sampling["temperature"])
    worker_seed = new_request(request_data("replayed", prompt, **sampling), True, None).seed
    text = list(prompt)
    while len(text) < len(prompt) + length:
        anchor = len(text) - 1
        drafts, rows = proposals.get((worker_seed, anchor), ([], []))
        depth = DEPTH if len(text) > len(prompt) else 0
        drafts = drafts + [FILLER] * (depth - len(drafts))
        rows = [rows[at] if with_q and at < len(rows) else greedy_row(token) for at, token in enumerate(drafts)]
        logits = logits_of(pair, text + drafts)[anchor:].numpy()
        positions = range(anchor, anchor + len(logits))
        coins = [coin_at(seed, position) for position in positions]
        noise = [noise_words_at(seed, position, logits.shape[1]) for position in positions]
        text += exact_round([target_row(row, policy) for row in logits], rows, drafts, coins, noise)
    return text[len(prompt) :][:length]


def check_taps_of_the_long_prompt(pair, taps):
    """Wrong taps would leave the answers right. Only the long prompt reaches the positions that are compared."""
    model = load_target(open_target(str(pair.target)), device="cpu", dtype=torch.float32)
    segments = [Segment(0, 0, LONG_PROMPT)]
    wanted = model.forward(model.new_cache(1, len(LONG_PROMPT)), segments, tap_layers=(0, 2)).taps[SHORT_TEXTS_END:]
    seen = np.stack([taps[position] for position in range(SHORT_TEXTS_END, len(LONG_PROMPT))])
    errors = (torch.from_numpy(seen).view(torch.bfloat16).float() - wanted.float()).norm(dim=1)
    assert (errors / wanted.float().norm(dim=1)).max() < 0.004  # one step of bf16 in every feature


def test_seeded_answers_are_those_of_exact_verification_while_chunks_are_deferred(tmp_path, monkeypatch, capfd):
    monkeypatch.setenv("DSPARK_RIG_ASYNC", "1")
    target = write_target(tmp_path / "target", scale=0.04, head_dim=32, max_position_embeddings=256)
    pair = TinyPair(target, write_drafter(tmp_path / "drafter", target))
    worker = build(worker_settings("tcp://127.0.0.1:0", str(target), pair.drafter, threads=1, copy=False))
    proposals = {}
    taps = {}
    add_taps = BlockDrafter.add_taps

    def record_proposal(draft):
        proposals[draft.keys.seed, draft.anchor_position] = (list(draft.proposal.tokens), list(draft.proposal.rows))
        return draft.proposal

    def record_taps(drafter, slot, first, rows):
        taps.update(enumerate(np.array(rows), first))
        add_taps(drafter, slot, first, rows)

    tamper(monkeypatch, worker, record_proposal)
    monkeypatch.setattr(BlockDrafter, "add_taps", record_taps)
    options = ("--max-model-len", 256, "--worker-extension-cls", "tests.plugin.deferring.Extension")
    with (
        serving(worker) as address,
        vllm(target, *options, speculative=remote(pair, address, "probabilistic", DEPTH)) as server,
    ):
        wait_until(lambda: server.count("dspark:worker_up"), PATIENCE_S, interval_s=1)
        streams = [server.stream(prompt, length, **sampling) for prompt, length, sampling in REQUESTS]
        answers = [next(stream) for stream in streams]  # each starts while those before it decode
        for answer, stream in zip(answers, streams, strict=True):
            answer += [token for piece in stream for token in piece]
        wait_until(lambda: server.count("dspark:pool_leases") == 0, PATIENCE_S, interval_s=1)
        accepted = server.count(f"dspark:{ACCEPTED}")
        for cause in ("plugin_error", "discarded", "seeding"):
            assert server.count("dspark:target_only_steps_total", cause) == 0, cause
    printed = "".join(capfd.readouterr())
    with capfd.disabled():
        print(f"{sum(map(len, answers))} tokens, {len(proposals)} proposals, {accepted:.0f} accepted drafts")
    for request, answer in zip(REQUESTS, answers, strict=True):
        # Whether the last token's step has fillers depends on the other requests.
        assert answer[:-1] == replay(pair, *request, proposals)[:-1]
        assert answer[:-1] != replay(pair, *request, proposals, with_q=False)[:-1]
    assert 0 < accepted < DEPTH * len(proposals)
    assert "deferred a chunk beside a round" in printed
    check_taps_of_the_long_prompt(pair, taps)
