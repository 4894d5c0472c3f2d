"""A target with a recurrent state in the engine. It raises at any breach of its contract, and every text is checked."""

import random
from copy import replace
from itertools import count
from unittest.mock import Mock

import numpy as np
import pytest

from dspark.sampling.grammar import GrammarSpec
from dspark_spark.engine.async_engine import EngineBridge
from tests.lab.sim.toy_states import StrictStates
from tests.support.cache_server import ASSISTANT, LINE, STATE, THINK, Server, message, words
from tests.support.rig import build_rig, plain_settings
from tests.support.state_models import END, Tokens, continuation, spoiled

pytestmark = pytest.mark.on_packed


@pytest.mark.parametrize("rollback", [3, 24])
def test_a_rejection_at_any_position_leaves_no_trace(rollback):
    server, prompt, met = Server(rollback=rollback), words(20), set()
    for wrong in range(8, 26):
        stats = server.answer(prompt, max_tokens=30, prediction=spoiled(continuation(prompt, 30), wrong)).last.stats
        met |= {
            kept for kept, depth in zip(stats.per_step_accepted, stats.per_step_verified, strict=True) if kept < depth
        }
    assert met == set(range(min(rollback, 8)))


@pytest.mark.parametrize("rollback", [0, 3, 24])
def test_the_next_turn_goes_on_from_an_answer_that_stops_among_accepted_drafts(rollback):
    for stop in range(20, 30):
        server, prompt = Server(rollback=rollback, memory=0), words(30)
        text = continuation(prompt, 40)
        answer = server.answer(prompt, max_tokens=40, prediction=tuple(text), stop_token_ids=(text[stop],)).ids
        known = len(prompt) + len(answer)
        assert known - 2 - min(rollback, 8) <= server.cached(prompt + answer + words(9)) < known
        assert not server.model.copies


@pytest.mark.parametrize("cuts_anywhere", [True, False])
@pytest.mark.parametrize("slots", [1, pytest.param(4, marks=pytest.mark.slow)])
@pytest.mark.parametrize("keeps_thoughts", [True, False])
def test_three_agents_get_the_hits_that_a_target_without_a_state_gets(cuts_anywhere, slots, keeps_thoughts):
    """Calls of tools follow each question. The next question drops their thoughts."""
    server, stateless = (Server(slots, rollback=rollback, cuts_anywhere=cuts_anywhere) for rollback in (24, None))
    system = message(300)
    chats = [{"old": system, "new": [], "bare": []} for _ in range(3)]
    for step in range(6):
        for chat in chats:
            if step % 3 == 0:
                chat.update(old=chat["old"] + chat["bare"] + message(80), new=[], bare=[])
            prompt = [*chat["old"], *chat["new"], *ASSISTANT, THINK, LINE]
            assert server.cached(prompt, max_tokens=20) >= stateless.cached(prompt, max_tokens=20) - 16
            answer, result = continuation(prompt, 20), message(70)
            thought = [LINE, *answer] if keeps_thoughts else answer[10:]
            chat["new"] += [*ASSISTANT, THINK, *thought, *result]
            chat["bare"] += [*ASSISTANT, *answer[10:], *result]


def test_a_turn_costs_one_copy_and_a_chat_keeps_few():
    server, prompt = Server(), message(100)
    for turn in range(12):
        prompt = [*prompt, *message(40), *ASSISTANT, THINK, LINE]
        server.answer(prompt)
        prompt += continuation(prompt, 3)
        assert server.model.copies == {"saved": turn + 2}
    assert server.engine.core.cache.counts().saved_bytes <= 5 * STATE


@pytest.mark.parametrize("answer", [24, 700])
def test_a_reworded_question_costs_little_where_answers_come_back_unchanged(answer):
    server, history = Server(), message(30)
    for _ in range(4):
        before = history
        history = [*history, *message(200), *ASSISTANT]
        history += [
            *server.answer(history, max_tokens=answer, prediction=tuple(continuation(history, answer))).ids,
            END,
        ]
    assert len(before) - server.cached([*before, *message(30), *ASSISTANT]) < min(answer, 200) + 32


@pytest.mark.parametrize("cuts_anywhere", [True, False])
@pytest.mark.parametrize("at_once", [False, True])
@pytest.mark.parametrize("back", [4, 11])
def test_an_edit_far_back_costs_about_what_lies_behind_it(back, at_once, cuts_anywhere):
    server, histories = Server(cuts_anywhere=cuts_anywhere), [message(30)]
    for turn in range(24):
        prompt = [*histories[-1], *message(300), *ASSISTANT]
        if turn == 23 or not at_once:
            server.answer(prompt)
        histories.append(prompt + message(10))
    assert server.engine.core.cache.counts().saved_bytes <= 12 * STATE
    unchanged = histories[-1 - back]
    assert len(unchanged) - server.cached([*unchanged, *message(20), *ASSISTANT]) <= 314 * back + 256


def test_states_along_a_long_prompt_are_made_only_while_memory_is_free():
    for room, along in ((9, 3), (2, 2)):
        server = Server(memory=room * STATE)
        server.answer(words(8000))
        assert server.model.copies["saved"] == along + 2


def test_the_same_prompt_again_and_its_choices_compute_it_once():
    server, prompt = Server(4), words(300)
    readers = [server.ask(prompt, choice=choice) for choice in range(4)]
    server.finish(*readers)
    assert [one.last.cached_tokens for one in readers] + [server.cached(prompt)] == [0, 288, 288, 288, 288]
    assert server.model.copies["saved"] == 1


def test_prompts_that_come_together_get_a_state_where_they_part():
    server, document = Server(3), words(400)
    readers = [server.ask(document + words(100)) for _ in range(3)]
    server.finish(*readers)
    assert [one.last.cached_tokens for one in readers] == [0, 400, 400]


@pytest.mark.parametrize(("length", "hits"), [(400, [0, 0, 400]), (2000, [0, 1840, 2000])])
def test_questions_on_one_document(length, hits):
    server, document = Server(1), words(length)
    assert [server.cached(document + words(100)) for _ in hits] == hits


def test_a_reminder_behind_the_newest_message_is_expected_from_the_second_turn_on():
    server, history, reminder = Server(), message(100) + words(200), message(90) + ASSISTANT
    for turn in range(5):
        known = len(history)
        history += words(50)
        hit = server.cached(history + reminder)
        assert turn < 2 or hit > known - 32


def test_a_long_answer_that_comes_back_with_another_end_is_mostly_cached():
    server, prompt = Server(), words(64)
    text = continuation(prompt, 1100)
    server.answer(prompt, max_tokens=1100, prediction=tuple(text))
    assert 1024 <= server.cached(prompt + text[:-10] + words(20)) - len(prompt) <= 1024 + 32


@pytest.mark.parametrize("rollback", [0, 3, 24])
def test_a_thought_is_cached_to_its_end_whatever_follows_it(monkeypatch, rollback):
    text = continuation(prompt := words(64), 60)
    for end in (end for end in range(20, 30) if text.index(text[end]) == end):
        monkeypatch.setattr(Tokens, "thought_end", text[end])
        server = Server(rollback=rollback)
        server.answer(prompt, max_tokens=60, prediction=tuple(text))
        assert server.cached(prompt + text[: end + 1] + words(20)) == 64 + end


def test_a_scored_prompt_leaves_its_state_and_its_logprobs():
    server, prompt = Server(), words(200)
    assert [server.cached(prompt, prompt_logprobs=top) for top in (1, 1, None)] == [0, 192, 192]
    assert server.model.copies["saved"] == 1


def test_a_state_stays_within_its_salt():
    server, prompt = Server(1), words(200)
    assert [server.cached(prompt, cache_salt=salt) for salt in "abab"] == [0, 0, 192, 192]

    def hits(*others):
        """Return the hits of a scope whose prompt ends with a guess at the other's."""
        server = Server(4)
        for other in others:
            server.answer(other, cache_salt="a")
        return [server.cached(one, cache_salt="b") for one in (padding + prompt, padding + question)]

    padding, question = words(300), words(9)
    assert hits(prompt) == hits(spoiled(prompt, 99)) == hits()


def test_spare_states_go_first_and_then_the_chat_that_is_worth_least():
    server, prompts = Server(4, 2 * STATE), [words(500), words(100), words(400)]
    assert [server.cached(prompt) for prompt in prompts + prompts[::2]] == [0, 0, 0, 496, 384]
    assert server.engine.core.cache.counts().evicted == 0  # its rows still lead to the state in its slot
    assert server.cached(prompts[1]) == 0


@pytest.mark.parametrize("error", [MemoryError(), RuntimeError("CUDA out of memory")], ids=["host", "device"])
@pytest.mark.parametrize(
    ("call", "slots"),
    [("save_state", 1), ("save_kv", 1), ("restore_kv", 1), ("restore_state", 1), ("copy_kv", 3)],
)
def test_a_host_without_memory_loses_the_state_and_no_request(caplog, monkeypatch, call, slots, error):
    server, system = Server(slots), message(200)
    with monkeypatch.context() as patch:
        patch.setattr(server.model, call, Mock(side_effect=error))
        assert [server.cached(one) for one in (system + words(99), words(100), system + words(99))] == [0, 0, 0]
    assert "--prefix-cache-gib" in caplog.text
    assert server.cached(system + words(99)) == (0 if call == "save_state" else 192)


def test_another_error_of_a_restore_is_no_miss(monkeypatch):
    server, prompt = Server(1), words(200)
    server.answer(prompt)
    monkeypatch.setattr(server.model, "restore_state", Mock(side_effect=RuntimeError("illegal access")))
    with pytest.raises(RuntimeError, match="illegal access"):
        server.answer(prompt)


def test_a_saved_state_is_charged_its_own_size_and_not_its_slots():
    server = Server(4, 2 * STATE)
    server.model.description = replace(server.model.description, slot_bytes=18 * STATE)
    assert [server.cached(prompt) for prompt in [words(200), words(200)] * 2] == [0, 0, 192, 192]


@pytest.mark.parametrize("turns", [1, 9], ids=["in its prompt", "in its answer"])
def test_a_preempted_or_cancelled_request_loses_less_than_a_block(turns):
    server, prompt = Server(1), words(600)
    slow = server.ask(prompt, max_tokens=40, priority=1)
    server.turns(turns)
    server.finish(server.ask(words(10)), slow)
    assert server.total("num_preemptions_total") == 1
    assert server.inner.rows - (600 + 39 + 10 + 2) in range(16)
    server = Server(1)
    gone = server.ask(prompt := words(600), max_tokens=40, name="gone")
    server.turns(turns)
    server.engine.cancel("gone")
    server.finish(gone)
    assert server.cached(prompt + gone.ids + words(5)) == min(256 * turns, 599 + len(gone.ids))


@pytest.mark.parametrize("memory", [0, 1 << 20])
def test_after_a_failed_pass_the_others_go_on_from_a_saved_state(memory):
    server, prompt = Server(3, memory), words(100)
    server.inner.longest = 310
    others = [
        server.ask(prompt, max_tokens=200, prediction=tuple(continuation(prompt, 200))),
        server.ask(words(70), max_tokens=60),
    ]
    large = server.ask(words(308), max_tokens=60)
    server.finish(large, *others)
    assert [one.finish for one in (large, *others)] == ["error", "length", "length"]
    assert (server.total("num_preemptions_total"), server.model.copies["restored"]) == (2, 2 if memory else 0)


@pytest.mark.parametrize("seed", [*range(2), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 300))])
def test_any_traffic_gets_its_own_text_and_leaves_the_counts_right(seed):
    dice, names = random.Random(seed), count()
    sizes = {"context": 400, "kv_cache_tokens": 500} if seed % 2 else {}
    memory, rollback = dice.choice((0, 1500, 4000, 20_000)), dice.choice((0, 3, 24))
    server = Server(
        dice.randint(1, 4), memory, rollback, seed % 4 > 0, max_num_batched_tokens=32, transfer_piece_tokens=32, **sizes
    )
    cache, texts, readers = server.engine.core.cache, [[]], []
    for _ in range(40):
        stem = dice.choice(texts[-5:])
        prompt = stem[: dice.choice((250, 250, dice.randrange(250)))] + dice.choices(range(20), k=dice.randint(1, 60))
        texts.append(prompt + (text := continuation(prompt, dice.randint(1, 40))))
        cache._policy.reasoning_end_ids[0] = dice.choice(text)
        asked = {"max_tokens": len(text), "priority": dice.randrange(2), "cache_salt": dice.choice("aaab")}
        readers.append(
            server.ask(prompt, prediction=spoiled(text, dice.randrange(len(text))), name=f"r{next(names)}", **asked)
        )
        server.inner.longest = dice.choice((8192,) * 9 + (150,))
        for _ in range(dice.randrange(20)):
            server.turns(not all(reader.finish for reader in readers))  # an idle turn would wait
        server.engine.cancel(f"r{dice.randrange(4 * len(readers))}")
        assert cache.counts().saved_bytes <= memory
    server.finish(*readers)
    held = [*cache.slots.slots_by_text(), *cache.ram_tier.buffers]
    assert {state for text in held for state in text.states.values() if state.buffer} == set(
        cache.index.offloaded_states
    )
    assert cache.index._ref_counts.total() * 16 == sum(text.cached_tokens for text in held)


@pytest.mark.system
@pytest.mark.parametrize("rollback", [4, 24])
async def test_forced_tokens_behind_drafts_leave_the_state_right(parts, rollback):
    answers = []
    for model in (parts.model, StrictStates(parts.model, STATE, rollback)):
        settings = plain_settings(1, 256, 8, enable_prefix_caching=True, prefix_cache_gib=0.01)
        rig = build_rig(replace(parts, model=model), settings=settings)
        form = GrammarSpec("regex", "([a-z]{4}, and the next one is: ){5}")
        grammar = await EngineBridge(rig.engine, "tiny", {}).compile_grammar(form)
        first = rig.answer(range(40), grammar=grammar, max_tokens=120)
        answers.append((first.ids, rig.answer([*range(40), *first.ids[:70]]).ids))
        assert min(first.last.stats.forced, first.last.stats.verified) > 0
    assert answers[0] == answers[1]


@pytest.mark.system
@pytest.mark.parametrize("behind", ["answer", "thought"])
def test_a_drafter_has_all_taps_after_a_hit_within_a_block(parts, monkeypatch, behind):
    text = build_rig(parts).answer(range(40, 77), max_tokens=40, presence_penalty=99).ids
    monkeypatch.setattr(parts.tokenizer, "encode", lambda _: [text[20]])

    def turns(caching):
        settings = plain_settings(1, 256, 32, enable_prefix_caching=caching, prefix_cache_gib=0.01)
        rig = build_rig(replace(parts, model=StrictStates(parts.model, STATE)), settings=settings)
        prompt = list(range(40, 77))
        prompt += rig.answer(prompt, max_tokens=40, presence_penalty=99).ids[: 40 if behind == "answer" else 21]
        rig.answer(list(range(100, 140)), max_tokens=2)
        reader = rig.ask([*prompt, 7, 8, 9], max_tokens=20)
        rig.turns(4)
        (sequence,) = rig.engine.core.scheduler.sequences()
        taps = np.array(sequence.lease.taps[sequence.lease.start : len(prompt)])
        rig.finish(reader)
        return reader.last.cached_tokens, reader.ids, taps.tolist()

    (hit, *cached), (_, *fresh) = turns(True), turns(False)
    assert hit > 64 if behind == "answer" else hit == 37 + 20
    assert cached == fresh
