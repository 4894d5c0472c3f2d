"""Texts that are longer than the draft window: what the drafter reads, what is sent, and that drafts never stop.

`dspark_spark.drafting.kept_contexts` draws the intervals that these tests name: opening, unread, needed and held.
A *hit* is a request whose prefix is cached, and a *miss* is the same request on a new server.

Each fixture is a target with one kind of drafter: `block` has a DSpark drafter, `model` a draft model, `translated` a
draft model with another tokenizer, and `head` an MTP head. A worker with `bare_tokens` takes tokens without their taps.
"""

import math
import random
from copy import replace
from itertools import pairwise

import pytest

from dspark.drafters.draft_window import with_draft_window
from dspark.errors import UserError
from dspark.models.engines.engine import ModelEngineOptions
from dspark.startup import speculative
from dspark_spark.drafting.tap_store import BLOCK
from dspark_spark.engine.cache.prefix_files import PrefixFiles
from dspark_workers.server import find_drafter
from tests.lab.sim.toy_states import StrictStates
from tests.support.drafts import known_text, tamper
from tests.support.rig import build_rig, plain_settings
from tests.support.settings import worker_settings

pytestmark = pytest.mark.usefixtures("retry_at_once")

TEXT = random.Random(0).choices(range(3, 200), k=900)
MAX_CONTEXT = 1000
WINDOW = 128
"""The size of the draft window, which `--draft-reach` sets."""
NO_WINDOW = 0
WINDOW_STEP = WINDOW // 2
OPENING = BLOCK
"""The length of the opening in a window of this size."""
LONG_PROMPT = 600
"""A length that spans several windows, and ends inside a block."""
BYTES_PER_TAP_VALUE = 2
BYTES_PER_TOKEN = 4
MAX_STEP_BYTES = 400
PATIENT_DEADLINE_MS = 600_000


def count_unread(length):
    """Return how many positions the window has dropped from a context of this length. It slides in whole steps."""
    return math.ceil(max(0, length - WINDOW) / WINDOW_STEP) * WINDOW_STEP


def in_whole_blocks(token_count):
    """Round down to whole blocks, which are all that a hit on disk restores."""
    return token_count // BLOCK * BLOCK


def build_server(parts, window=WINDOW, worker_limit=None, slots=2, files=None, **hello):
    """Return an engine with a prefix cache, and a worker whose slots hold `worker_limit` positions or one window."""
    parts = replace(parts, drafter=replace(parts.drafter, config=with_draft_window(parts.drafter.config, window)))
    settings = plain_settings(
        slots, MAX_CONTEXT, max_num_batched_tokens=96, enable_prefix_caching=True, prefix_cache_gib=0.1
    )
    worker = parts.worker(slots, worker_limit or window or MAX_CONTEXT, step_deadline_ms=PATIENT_DEADLINE_MS, **hello)
    return build_rig(parts, worker=worker, settings=settings, files=files)


def record_drafts(rig, monkeypatch):
    """Record drafts by their anchor's position. Their confidences depend on all that the drafter has read."""
    seen = {}

    def spy(draft):
        seen[draft.anchor_position] = list(draft.proposal.tokens), list(draft.proposal.confidences)
        return draft.proposal

    tamper(monkeypatch, rig.wire.worker, spy)
    return seen


def has_no_pause(rig, answer):
    """Return whether at most one step of the answer went without drafts, and the worker failed none."""
    return answer.last.stats.target_only_steps <= 1 and not rig.wire.worker.counters.failed_steps


@pytest.mark.expensive_except("100-block-128")
@pytest.mark.parametrize(
    ("kind", "window"),
    [("block", WINDOW), ("model", WINDOW), ("translated", 2 * WINDOW), ("head", WINDOW), ("head", NO_WINDOW)],
)
@pytest.mark.parametrize("first_prompt", [100, 500])
def test_a_later_turn_gets_the_drafts_of_a_miss_for_few_bytes(request, monkeypatch, kind, window, first_prompt):
    parts = request.getfixturevalue(kind)
    hit = build_server(parts, window)
    miss = build_server(parts, window)
    first_answer = hit.answer(TEXT[:first_prompt]).ids
    turn = [*TEXT[:first_prompt], *first_answer, *TEXT[first_prompt : first_prompt + 20]]
    answer_tokens = 80
    bytes_before = hit.link.counts.sent_bytes
    hit_drafts = record_drafts(hit, monkeypatch)
    miss_drafts = record_drafts(miss, monkeypatch)

    hit_answer = hit.answer(turn, max_tokens=answer_tokens)
    miss_answer = miss.answer(turn, max_tokens=answer_tokens)

    assert hit_answer.last.cached_tokens >= first_prompt > miss_answer.last.cached_tokens
    assert hit_answer.ids == miss_answer.ids
    assert hit_drafts == miss_drafts
    _, first_confidences = hit_drafts[len(turn)]
    assert first_confidences[0] > 0
    assert has_no_pause(hit, hit_answer)
    # Every token may be sent, but only the taps of one window and of the answer.
    tap_bytes = BYTES_PER_TAP_VALUE * parts.drafter.config.tap_width * (WINDOW + answer_tokens)
    token_bytes = BYTES_PER_TOKEN * len(turn)
    step_bytes = MAX_STEP_BYTES * len(hit_drafts)
    assert hit.link.counts.sent_bytes - bytes_before < tap_bytes + token_bytes + step_bytes
    hit.check_idle()


@pytest.mark.parametrize(("first", "later"), [(200, 200), (600, 600), (400, 800)])
def test_a_hit_on_disk_gets_the_drafts_of_a_miss(block, monkeypatch, tmp_path, first, later):
    def answer(length, folder):
        rig = build_server(block, files=PrefixFiles(tmp_path / folder, 1 << 30, "tiny"))
        rig.answer([1], max_tokens=3)  # the link is up after this
        drafts = record_drafts(rig, monkeypatch)
        cached = rig.answer(TEXT[:length]).last.cached_tokens
        rig.engine.stop()
        return cached, drafts

    answer(first, "used")
    cached_tokens, hit_drafts = answer(later, "used")
    _, miss_drafts = answer(later, "new")
    reusable_tokens = min(first, later - 1)  # a prompt's last token is always computed, for its logits
    assert cached_tokens == in_whole_blocks(reusable_tokens)
    assert hit_drafts == miss_drafts


def test_a_recurrent_target_goes_on_from_memory_after_a_hit_on_disk_that_brought_only_a_window_of_taps(block, tmp_path):
    def start_server():
        recurrent = replace(block, model=StrictStates(block.model, MAX_CONTEXT))
        return build_server(recurrent, files=PrefixFiles(tmp_path, 1 << 30, ""))

    prompt = TEXT[:LONG_PROMPT]
    writer = start_server()
    writer.answer(prompt, max_tokens=12)
    writer.engine.stop()

    rig = start_server()
    from_disk = rig.answer(prompt, max_tokens=12)
    from_memory = rig.answer([*prompt, *from_disk.ids, 5], max_tokens=2)
    rig.engine.stop()
    assert from_disk.last.cached_tokens == in_whole_blocks(len(prompt)) < len(prompt)
    assert from_memory.last.cached_tokens > len(prompt)


def test_the_memory_for_taps_goes_by_the_pool_and_not_by_the_slots(block):
    """A system refuses a mapping that is larger than its memory, however little of it would be written."""
    slots = 8
    kv_cache_tokens = MAX_CONTEXT
    parts = replace(block, drafter=replace(block.drafter, config=with_draft_window(block.drafter.config, NO_WINDOW)))
    settings = plain_settings(slots, MAX_CONTEXT, kv_cache_tokens=kv_cache_tokens)
    rig = build_rig(parts, worker=parts.worker(slots, MAX_CONTEXT), settings=settings)
    # Four requests of 300 tokens overflow the pool.
    rig.finish(*(rig.ask(TEXT[start : start + 200], max_tokens=100) for start in range(4)))
    taps = rig.engine.core.contexts.client.taps
    assert len(taps.store.rows) < 1.5 * kv_cache_tokens
    assert taps.positions["dropped"] == 0
    assert rig.total("num_preemptions_total")


@pytest.mark.parametrize("kind", ["block", "model", "head"])
def test_a_worker_that_takes_over_drafts_as_for_a_new_request(request, monkeypatch, kind):
    parts = request.getfixturevalue(kind)
    fresh = build_server(parts)
    rig = build_server(parts)
    prompt = TEXT[:300]
    answer_tokens = 300
    reader = rig.ask(prompt, max_tokens=answer_tokens)
    while len(reader.ids) < 90:
        rig.engine.step()
    rig.wire.replace_worker(rig.parts.worker(2, WINDOW, step_deadline_ms=PATIENT_DEADLINE_MS))
    drafts = record_drafts(rig, monkeypatch)
    expected = record_drafts(fresh, monkeypatch)
    rig.finish(reader)

    takeover_position = min(drafts)
    text = [*prompt, *reader.ids]
    fresh.answer(text[:takeover_position], max_tokens=len(prompt) + answer_tokens - takeover_position)
    assert len(drafts) > 10
    assert drafts == expected
    assert rig.wire.worker.counters.failed_steps == 0


@pytest.mark.expensive_except("True-*")
@pytest.mark.parametrize("kind", ["block", "model", "translated", "head"])
@pytest.mark.parametrize("bare_tokens", [True, False])
def test_a_request_that_outgrows_the_worker_keeps_its_drafts(request, kind, bare_tokens):
    rig = build_server(request.getfixturevalue(kind), NO_WINDOW, worker_limit=96, bare_tokens=bare_tokens)
    first = rig.answer(TEXT[:70], max_tokens=110)
    later = rig.answer([*TEXT[:70], *first.ids, 5, 6], max_tokens=70)
    assert has_no_pause(rig, first)
    assert has_no_pause(rig, later)
    assert first.ids == rig.answer(TEXT[:70], max_tokens=110, speculate=False).ids


def test_a_draft_model_with_its_own_window_drafts_right_after_a_slide(model):
    rig = build_server(model, model.drafter.config.draft_window)
    reader = rig.ask(TEXT[: model.drafter.config.draft_window - 30], max_tokens=60)
    while not reader.ids:
        rig.engine.step()
    rig.wire.idle_slices = 0
    rig.finish(reader)
    assert has_no_pause(rig, reader)


def test_an_opening_keeps_to_the_pace_of_the_link(block):
    rig = build_server(block)
    rig.answer(TEXT[:500], max_tokens=4)
    allowed_rows = 10  # fewer than the opening has
    rig.link.pace(allowed_rows)
    rows_before = rig.wire.worker.counters.context_rows
    rig.answer(TEXT[:500], max_tokens=4)
    assert rig.wire.worker.counters.context_rows - rows_before == allowed_rows
    assert rig.link.last_error is None


def test_a_block_drafter_knows_the_whole_text_and_the_verifier_keeps_only_the_window(block, monkeypatch):
    rig = build_server(block)
    store = rig.engine.core.contexts.client.taps.store
    row_bytes = store.rows[0].nbytes
    rounds = []

    def spy(draft):
        rounds.append((known_text(rig.wire.worker, draft), store.held_bytes // row_bytes))
        return draft.proposal

    tamper(monkeypatch, rig.wire.worker, spy)
    prompt = TEXT[:700]
    answer_tokens = 150
    text = [*prompt, *rig.answer(prompt, max_tokens=answer_tokens).ids]
    assert rounds
    for worker_text, held_rows in rounds:
        assert worker_text == text[: len(worker_text)]
        assert len(worker_text) > len(prompt)
        assert held_rows <= WINDOW + BLOCK
    assert store.cached_bytes // row_bytes <= WINDOW + answer_tokens
    assert store.held_bytes == 0


def test_the_opening_stays_in_the_window_of_a_draft_model(model, monkeypatch):
    rig = build_server(model)
    contexts = rig.wire.worker._sampler.drafter._contexts
    windows = []

    def spy(draft):
        windows.append(list(contexts.text(draft.chain.slot)))
        return draft.proposal

    tamper(monkeypatch, rig.wire.worker, spy)
    prompt_tokens = 500
    answer_tokens = 100
    rig.answer(TEXT[:prompt_tokens], max_tokens=answer_tokens)
    for window in windows:
        assert window[:OPENING] == TEXT[:OPENING]
        assert WINDOW - WINDOW_STEP < len(window) <= WINDOW
    slides = sum(len(later) < len(earlier) for earlier, later in pairwise(windows))
    assert slides * WINDOW_STEP == count_unread(prompt_tokens + answer_tokens) - count_unread(prompt_tokens)


def test_the_opening_stays_in_the_window_of_a_block_drafter(block):
    def read_first_taps(prompt_tokens):
        rig = build_server(block)
        rig.answer(TEXT[:prompt_tokens], max_tokens=4)
        (taps,) = rig.wire.worker._leases._state._saved_taps_by_slot.values()
        return taps[:OPENING]

    assert (read_first_taps(500) == read_first_taps(40)).all()


def test_a_hit_ends_where_its_needed_taps_are_not_cached(block):
    rig = build_server(block)
    rig.answer(TEXT[:700])
    shared = TEXT[: 25 * BLOCK]
    prompt = [*shared, 1, 2]
    needed_start = OPENING + count_unread(len(prompt) - 1)
    # What this prompt needs was unread in the longer one, so those taps were skipped and must be computed now.
    assert rig.answer(prompt).last.cached_tokens == needed_start
    assert rig.answer([*shared, 2, 1]).last.cached_tokens == len(shared)


def test_a_worker_without_bare_tokens_gets_the_window_alone(block):
    rig = build_server(block, worker_limit=MAX_CONTEXT, bare_tokens=False)
    answer_tokens = 24
    assert has_no_pause(rig, rig.answer(TEXT[:700], max_tokens=answer_tokens))
    assert rig.wire.worker.counters.context_rows < WINDOW + answer_tokens


def test_an_mtp_head_that_has_lost_a_chat_gets_it_again(head, monkeypatch):
    rig = build_server(head, NO_WINDOW)
    fresh = build_server(head, NO_WINDOW)
    turn = [*TEXT[:200], *rig.answer(TEXT[:200]).ids, 5, 6]
    for line in rig.wire.worker._sampler.drafter._contexts._lines:
        line.tokens = []  # as for another verifier's requests
    drafts = record_drafts(rig, monkeypatch)
    expected = record_drafts(fresh, monkeypatch)
    assert rig.answer(turn, max_tokens=60).ids == fresh.answer(turn, max_tokens=60).ids
    assert rig.labelled("proposal_discards_total") == {"draft_failed": 1}
    both = drafts.keys() & expected.keys()
    assert len(both) > 5
    assert all(drafts[at] == expected[at] for at in both)


def test_an_mtp_head_is_spared_only_what_it_can_have_kept(head):
    """Three chats take turns in two slots, so some turns find their context on the worker and some do not.

    No step may fail for lack of a context. The same text under another cache salt is sent whole.
    """
    rig = build_server(head, NO_WINDOW)
    chats = [TEXT[start : start + 100] for start in (0, 100, 200)]
    for number in (0, 1, 0, 2, 1, 0, 0, 2):
        chats[number] += [*rig.answer(chats[number], max_tokens=12).ids, 5]
    sent = rig.link.counts.sent_bytes
    rig.answer(chats[2], cache_salt="another")
    assert rig.link.counts.sent_bytes - sent > BYTES_PER_TAP_VALUE * head.drafter.config.tap_width * len(chats[2])
    assert rig.wire.worker.counters.failed_steps == 0


@pytest.mark.parametrize("kind", ["block", "model", "head"])
def test_a_footprint_is_that_of_the_window(request, kind):
    spec = request.getfixturevalue(kind).drafter.config
    whole, short = (with_draft_window(spec, window).footprint(ModelEngineOptions()) for window in (NO_WINDOW, WINDOW))
    assert (whole.max_context, short.max_context) == (spec.max_context, WINDOW)
    # The worker keeps the taps that stay in the window when it slides.
    kept_tap_bytes = (WINDOW - WINDOW_STEP) * spec.tap_width * BYTES_PER_TAP_VALUE
    assert short.slot_bytes - whole.slot_bytes == kept_tap_bytes


def test_the_window_is_the_drafter_s_own_unless_one_is_given(sibling_pair, packed_pair):
    max_context = 2000
    draft_model_default = 768

    def slot_length(pair, draft_reach):
        settings = worker_settings("", str(pair.target), pair.drafter, max_context=max_context, draft_reach=draft_reach)
        *_, loading = find_drafter(settings)
        return loading.max_context

    assert slot_length(sibling_pair, None) == draft_model_default
    assert slot_length(sibling_pair, NO_WINDOW) == max_context
    assert slot_length(sibling_pair, 100) == 100
    assert slot_length(packed_pair, None) == max_context
    assert slot_length(packed_pair, 100) == 100
    with pytest.raises(UserError, match="--draft-reach 9: give at least 64"):
        slot_length(packed_pair, 9)
    with pytest.raises(UserError, match="draft_reach: give at least 64"):
        speculative.parse('{"draft_reach": 9}')


@pytest.mark.parametrize(("kind", "window"), [("model", WINDOW), ("head", WINDOW), ("head", NO_WINDOW)])
def test_the_other_kinds_draft_after_a_hit_on_disk_as_after_a_miss(request, monkeypatch, tmp_path, kind, window):
    parts = request.getfixturevalue(kind)
    monkeypatch.setattr(parts.model, "description", replace(parts.model.description, layout="tiny"))

    def answer_on_a_new_server():
        rig = build_server(parts, window, files=PrefixFiles(tmp_path, 1 << 30, "tiny"))
        rig.answer([1], max_tokens=3)  # the link is up after this
        drafts = record_drafts(rig, monkeypatch)
        answer = rig.answer(TEXT[:LONG_PROMPT], max_tokens=12)
        rig.engine.stop()
        return answer, drafts

    miss, miss_drafts = answer_on_a_new_server()
    hit, hit_drafts = answer_on_a_new_server()
    assert hit.last.cached_tokens == in_whole_blocks(LONG_PROMPT)
    assert hit.ids == miss.ids
    assert hit_drafts == miss_drafts
    assert miss_drafts
