"""Qwen4's greedy text survives everything that moves or rolls back its state.

Besides KV entries and the recurrent state, that is the indexer's keys and the n-grams' history. Unlike the random runs,
this one makes sure that each event happens.
"""

import pytest

from dspark.startup.settings import ModelOptions
from dspark_spark.engine.api import GenerateRequest, SamplingParams
from tests.dspark.models.tiny_qwen4 import SIZES, TOKENS
from tests.lab.differential.models import MODELS
from tests.lab.differential.reference import check_answers
from tests.lab.differential.server import Configuration, serve

pytestmark = pytest.mark.system

BLOCK_TOKENS = SIZES["indexer_compress_ratio"]
CONTEXT = 400
OTHER_PROMPT = [token // 2 for token in TOKENS]


@pytest.fixture(scope="module")
def target(tmp_path_factory):
    return MODELS["qwen4-mtp"].write(tmp_path_factory.mktemp("qwen4"))[0]


def configure(target, prefix_folder, ranks, slots):
    options = ModelOptions(
        target,
        engine="packed",
        dtype="packed",
        threads=1,
        slots=slots,
        max_context=CONTEXT,
        kv_cache_tokens=CONTEXT,
        prefix_cache_gib=0.1,
        prefix_cache_dir=prefix_folder,
    )
    return Configuration(options=options, ranks=ranks)


def submit(server, history, prompt, max_tokens=20):
    params = SamplingParams(temperature=0.0, max_tokens=max_tokens, ignore_eos=True)
    history.append(server.submit(GenerateRequest(f"request {len(history)}", tuple(prompt), params, lane="greedy")))
    return history[-1]


def answer(server, history, prompt, max_tokens=20):
    submitted = submit(server, history, prompt, max_tokens)
    server.run_until_idle()
    return submitted


def rejected_places(answered):
    """Return the places within a block at which a round's first wrong draft stood."""
    generated = answered.ids
    rows = [before for before, _ in answered.logits if 0 < len(before) <= len(generated)]
    wrong = [row for row in rows if row[:-1] == generated[: len(row) - 1] and row[-1] != generated[len(row) - 1]]
    return {(len(answered.request.prompt_ids) + len(row) - 1) % BLOCK_TOKENS for row in wrong}


@pytest.mark.parametrize("ranks", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_rejections_hits_preemption_and_a_restart_change_no_logit(target, tmp_path, ranks):
    history = []
    with serve(configure(target, tmp_path, ranks, slots=1)) as server:
        first = answer(server, history, TOKENS, max_tokens=80)
        assert rejected_places(first) == set(range(BLOCK_TOKENS))
        assert first.last.stats.accepted > 5
        from_slot = answer(server, history, [*first.all_ids, 1, 2, 3])
        assert from_slot.last.cached_tokens > len(TOKENS)
        answer(server, history, OTHER_PROMPT)
        restored_tokens = server.engine.cache.transfers.restored_tokens
        from_ram = answer(server, history, [*from_slot.all_ids, 4, 5])
        assert server.engine.cache.transfers.restored_tokens - restored_tokens > len(TOKENS)
        check_answers(server, history, tolerance=0)
    with serve(configure(target, tmp_path, ranks, slots=2)) as server:
        from_disk = answer(server, history, [*from_ram.all_ids, 6])
        assert from_disk.last.cached_tokens > 2 * SIZES["indexer_budget"]
        for prompt in (TOKENS[1:], OTHER_PROMPT[1:]):  # together they outgrow the KV pool
            submit(server, history, prompt, max_tokens=90)
        server.run_until_idle()
        assert b"\ndspark:num_preemptions_total 0" not in server.runner.metrics.render()
        check_answers(server, history, tolerance=0)
