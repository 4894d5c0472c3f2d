"""Prefix caching for every architecture with an indexer, checked against one plain pass over each text."""

import random
from functools import cache

import pytest

from dspark.models.engines.llama_cpp import indexer_slots, library
from dspark.models.saved import TRANSFER_BLOCK
from dspark.models.segments import Segment
from dspark_spark.drafting.tap_store import BLOCK
from dspark_spark.engine.scheduler import Scheduler
from tests.dspark.drafters.on_llama_cpp.served import Traffic, letters, served
from tests.dspark.models.engines.llama_cpp.checked import Checked, load, make_random_calls, tokens
from tests.support.indexer_models import METADATA, write_indexer_model
from tests.support.state_models import count_rows

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("with_llama_cpp")]
WITH_HEADS = [name for name, metadata in METADATA.items() if "nextn_predict_layers" in metadata]
PROMPT_LOOKUP = {"method": "ngram"}
PROMPT_TOKENS = 281
WHOLE_BLOCKS = PROMPT_TOKENS - PROMPT_TOKENS % BLOCK
"""The shortest hit after that prompt. How much of its answer is cached depends on the drafts of the last round."""


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    return cache(lambda name: str(write_indexer_model(tmp_path_factory.mktemp(name), name)))


def architectures(*quick, among=METADATA):
    cases = [pytest.param(name, marks=[] if name in quick else pytest.mark.slow) for name in among]
    return pytest.mark.parametrize("name", cases)


def attention_options(name):
    """MiniMax-M3 uses its indexer only with flash attention."""
    return {"flash_attn": "on"} if name == "minimax-m3" else {}


@pytest.mark.expensive
@architectures("glm5-next", "kimi-k31", "deepseek4")
def test_any_calls_that_the_description_allows(files, name):
    make_random_calls(load(files(name), **attention_options(name)), random.Random(1), steps=16)


@pytest.mark.slow
@architectures()
@pytest.mark.parametrize("role", [None, "draft model"])
def test_many_calls_with_snapshots_and_with_replays(files, name, role):
    make_random_calls(load(files(name), role=role, **attention_options(name)), random.Random(2), steps=60)


@architectures("qwen4exp", among=sorted(indexer_slots.INDEXER_ARCHITECTURES))
def test_a_long_sequence_is_offloaded_in_stages_that_hold_no_cells_afterwards(files, name, monkeypatch):
    monkeypatch.setattr(indexer_slots, "STAGED_POSITIONS", 2 * TRANSFER_BLOCK)
    model = load(files(name))
    checked = Checked(model, 2, 1024, pool=769)
    slots = checked.cache
    dice = random.Random(3)
    length = 801
    blocks = [(min(start + TRANSFER_BLOCK, length), start) for start in range(0, length, TRANSFER_BLOCK)]
    checked.texts[1] = tokens(dice, length)
    model.forward(slots, [Segment(0, 0, checked.texts[1], length)], logit_rows=[])
    state = model.save_state(slots, 0, length)

    sources = []
    share = slots.context.share
    monkeypatch.setattr(slots.context, "share", lambda *sequences: sources.append(sequences[0]) or share(*sequences))
    saved = {block: model.save_kv(slots, 0, *block) for block in reversed(blocks)}
    assert sources.count(0) == 2

    model.free_slot(slots, 0)  # the pool holds this text only once
    for block in blocks:
        model.restore_kv(slots, saved[block], 1, *block)
    model.restore_state(slots, state, 1)
    checked.forward(Segment(1, length, tokens(dice, 9)))
    assert checked.computed == length + 9

    model.save_kv(slots, 1, TRANSFER_BLOCK)
    model.forward(slots, [Segment(1, 0, tokens(dice, 520), 520)], logit_rows=[])


def test_minimax_m3_keeps_its_sparse_attention_with_several_slots(files):
    """Without flash attention, llama.cpp computes it densely, which is the same only while no block is dropped."""
    text = tokens(random.Random(5), 200)

    def logits(flash_attn):
        model = load(files("minimax-m3"), flash_attn=flash_attn)
        return model.forward(
            model.new_cache(3, 256), [Segment(1, 0, text, len(text))], logit_rows=[7, 199]
        ).logits.copy()

    early, late = abs(logits("auto") - logits("off")).max(axis=1)
    assert early < 0.01
    assert late > 0.05


@architectures("deepseek4", among=["deepseek4", "deepseek41"])
def test_a_compressed_cache_takes_what_is_stated(files, name):
    model = load(files(name))
    description = model.description
    length = 1 << 15
    slots = model.new_cache(2, length)
    log = [line for _, line in slots.context.init_log if " buffer size" in line and "llama_context" not in line]
    allocated_mib = sum(float(line.split()[-2]) for line in log if "compute" not in line)
    stated_bytes = 2 * (length * description.position_bytes + description.slot_bytes)
    assert stated_bytes / 2**20 == pytest.approx(allocated_mib, rel=0.01)
    model.forward(slots, [Segment(0, 0, tokens(random.Random(4), 50), 50)], logit_rows=[])
    assert model.save_state(slots, 0, 50)[1].nbytes <= description.saved_state_bytes


@pytest.mark.expensive
@architectures("qwen4exp", "deepseek4", "minimax-m3")
def test_hits_beside_running_requests_with_drafts_and_a_preemption(files, name, monkeypatch):
    suspended = []
    suspend = Scheduler.suspend
    monkeypatch.setattr(Scheduler, "suspend", lambda *words, **how: suspended.append(how) or suspend(*words, **how))
    config = None if name in WITH_HEADS else PROMPT_LOOKUP
    with served(files(name), config, slots=2, **attention_options(name)) as server:
        traffic = Traffic(server)
        prompt = letters(1, PROMPT_TOKENS)
        first = traffic.start(prompt, 42)
        branch = traffic.start(prompt + letters(2, 6), 30, priority=1)
        traffic.start(letters(3, 70), 10, priority=-1)
        assert not first.last.finish_reason
        assert suspended
        traffic.finish()
        # These hits may end within a block of four positions, whose keys the indexer pools.
        second_turn = traffic.start(prompt + first.tokens + letters(4, 9), 20)
        other_turn = traffic.start(prompt + letters(2, 6) + branch.tokens + letters(5, 9), 20)
        traffic.finish()
        traffic.check_against_plain_passes()
    assert min(answer.last.cached_tokens for answer in (branch, second_turn, other_turn)) >= WHOLE_BLOCKS
    stats = [answer.last.stats for _, answer in traffic.requests]
    assert 0 < sum(one.accepted for one in stats) < sum(one.verified for one in stats)


@architectures("qwen4exp", among=[name for name in METADATA if not name.startswith(("deepseek4", "minimax"))])
def test_a_chat_returns_from_the_ram_tier(files, name, monkeypatch):
    with served(files(name), PROMPT_LOOKUP, slots=1, **attention_options(name)) as server:
        traffic = Traffic(server)
        prompt = letters(1, PROMPT_TOKENS)
        first = traffic.start(prompt, 10)
        traffic.start(letters(2, 40), 2)
        traffic.finish()
        computed = count_rows(monkeypatch, library.LlamaContext, "run")
        traffic.start(prompt + first.tokens + letters(3, 9), 10)
        assert sum(computed) <= PROMPT_TOKENS - WHOLE_BLOCKS + 10 + 9
        traffic.finish()
        traffic.check_against_plain_passes()


@pytest.mark.expensive
@architectures("qwen4exp", among=WITH_HEADS)
def test_a_head_drafts_the_same_after_it_has_copied_a_prefix(files, name, monkeypatch):
    restores = []
    restore = library.DraftContext.restore
    monkeypatch.setattr(library.DraftContext, "restore", lambda *arguments: restores.append(restore(*arguments)))
    prompts = [letters(1, 62) + letters(seed, 9) for seed in (2, 3)]
    with served(files(name)) as server:
        server.answers(letters(1, 200), tokens=4)
        answers = server.answers(*prompts, tokens=12)
        assert restores
        for index, (prompt, answer) in enumerate(zip(prompts, answers, strict=True)):
            assert answer.rounds
            assert answer.rounds == server.answers(prompt, tokens=12, salt=str(index))[0].rounds
