"""On the kernels, drafts, batches, cache hits and preemption change no text and no logprob."""

import math
import threading

import pytest
import torch

from dspark.process.hardware import nvidia
from dspark.random_models.tiny_pair import write_drafter, write_target, write_target_with_mtp_head
from dspark.startup.speculative import PromptLookupSettings
from tests.dspark.app.launcher.conftest import user as user
from tests.dspark.app.launcher.gpu_pools import check_texts_through_worker_faults, plug_in_mock
from tests.dspark.parallel.hard_requests import DRY, ODD_THEN_EVEN, PENALTIES
from tests.spark.cuda_runner.rank_rigs import rank_rig
from tests.spark.cuda_runner.rigs import ask_all, cuda_rig, logprobs_of
from tests.support.kernel_gpu import IS_INTERPRETED

pytestmark = [pytest.mark.system, pytest.mark.gpu]

SEEDED = {"temperature": 0.2, "lane": "match"}
REQUESTS = [{"logprobs": 2}, {**SEEDED, "top_p": 0.9, "logprobs": 128, "processes_logprobs": True}]
if not IS_INTERPRETED:
    REQUESTS += [
        PENALTIES,
        {"grammar": ODD_THEN_EVEN},
        SEEDED | PENALTIES,
        SEEDED | {"top_k": 5},
        DRY | {"lane": "match"},
    ]
TOKENS = 6 if IS_INTERPRETED else 400
SIZES = {"kernels": True, "max_context": 512, "slots": 8, "depth": 2 if IS_INTERPRETED else 4}


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    folder = tmp_path_factory.mktemp("pair")
    sizes = {"num_hidden_layers": 3, "num_attention_heads": 2, "num_key_value_heads": 1, "max_position_embeddings": 512}
    target = write_target(folder / "target", scale=0.04, **sizes)
    return target, write_drafter(folder / "drafter", target)


def answer_alone(rig, **shared):
    return [
        rig.answer(range(n, 250, 30), seed=n, max_tokens=TOKENS, **fields, **shared)
        for n, fields in enumerate(REQUESTS)
    ]


def texts_of(readers):
    return [(reader.ids, reader.finish, logprobs_of(reader)) for reader in readers]


@pytest.mark.expensive_except("block")
@pytest.mark.parametrize("source", ["block", "model", "lookup"])
def test_drafts_and_neighbours_change_no_text(kernel_gpu, pair, source):
    target, block_drafter = pair
    drafter = {"block": block_drafter, "model": target}.get(source)
    lookup = PromptLookupSettings(depth=4, min_match_tokens=1) if source == "lookup" else None
    rig = cuda_rig(target, drafter, lookup=lookup, **SIZES)
    wanted = answer_alone(rig, speculate=False, cache_salt="alone")
    found = ask_all(rig, REQUESTS, TOKENS)
    assert texts_of(found) == texts_of(wanted)
    assert sum(reader.last.stats.accepted for reader in found) > 0

    # Processed logprobs are those of the nucleus alone.
    for score in logprobs_of(found[1]):
        probabilities = [math.exp(logprob) for _, logprob in score.top]
        assert min(probabilities) == 0 < math.exp(score.logprob)
        assert sum(probabilities) == pytest.approx(1)

    # An answer's logprobs are those of scoring it.
    prompt = list(range(0, 250, 30))
    scored = rig.answer([*prompt, *wanted[0].ids], prompt_logprobs=2, max_tokens=1)
    assert logprobs_of(scored)[len(prompt) - 1 :] == logprobs_of(wanted[0])


@pytest.mark.expensive
def test_an_mtp_head_changes_no_text_of_a_hybrid_with_experts(kernel_gpu, tmp_path):
    target = write_target_with_mtp_head(tmp_path / "hybrid", experts=True, max_position_embeddings=512)
    rig = cuda_rig(target, f"mtp:{target}", **SIZES)
    with torch.inference_mode():  # as the start does on a GPU
        rig.engine.core.model_runner._proposer._run_on_padding(2)
    wanted = answer_alone(rig, speculate=False, cache_salt="alone")
    found = ask_all(rig, REQUESTS, TOKENS)
    assert texts_of(found) == texts_of(wanted)
    assert sum(reader.last.stats.accepted for reader in found) > 0


@pytest.mark.expensive
def test_preemption_and_adaptive_depths_change_no_text(kernel_gpu, pair):
    wanted = answer_alone(cuda_rig(pair[0], **SIZES))
    pool_tokens = 52 if IS_INTERPRETED else 1024
    rig = cuda_rig(*pair, **SIZES, kv_cache_tokens=pool_tokens, adaptive_depth=True, prefix_cache_gib=0.01)
    readers = [rig.ask(range(n, 250, 30), seed=n, max_tokens=TOKENS, **fields) for n, fields in enumerate(REQUESTS)]
    rig.turns(2)
    rig.engine.core.scheduler.suspend(rig.engine.core.scheduler.sequences()[0])
    rig.finish(*readers, limit=5000)
    assert texts_of(readers) == texts_of(wanted)
    assert rig.total("num_preemptions_total") > 0


@pytest.mark.expensive
def test_drafts_change_no_text_of_two_ranks(kernel_gpu, pair, monkeypatch):
    """NCCL refuses two ranks on one card. So on a real GPU they share memory instead, and have no graphs."""
    from triton.runtime.interpreter import GridExecutor

    from dspark.models.engines.on_cuda.triton_operators import TritonOperators

    def interpret_alone(*arguments, interpret=GridExecutor.__call__, **options):
        with interpreter_lock:  # the interpreter keeps its program's number in a global
            return interpret(*arguments, **options)

    interpreter_lock = threading.Lock()
    monkeypatch.setattr(GridExecutor, "__call__", interpret_alone)
    ranks = {"backend": "nccl" if IS_INTERPRETED else "shm", "operators": TritonOperators(torch.device("cuda"))}
    with rank_rig(*pair, ranks=ranks, max_context=500, slots=8) as rig:
        wanted = answer_alone(rig, speculate=False, cache_salt="alone")
        found = ask_all(rig, REQUESTS, TOKENS)
    assert texts_of(found) == texts_of(wanted)
    assert sum(reader.last.stats.accepted for reader in found) > 0


@pytest.mark.expensive
def test_workers_on_the_same_card_that_are_killed_frozen_and_replaced_change_no_text(user, tmp_path, monkeypatch):
    fields = plug_in_mock(tmp_path, monkeypatch) if IS_INTERPRETED else {}
    monkeypatch.setenv(nvidia.VISIBLE, nvidia.visible()[0])
    check_texts_through_worker_faults(user, ranks=1, **fields)
