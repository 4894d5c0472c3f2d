"""A draft model with a recurrent state takes rounds back, and computes little of a chat again."""

import random
from unittest.mock import Mock

import pytest

from dspark.drafters.kind import DraftChain, DraftPolicy
from dspark.drafters.small_model.contexts import MAX_STATES_PER_LINE, ModelContexts
from dspark.drafters.small_model.drafter import ModelDrafter
from dspark_proto import Lane
from tests.lab.sim.toy_states import StrictStates
from tests.support.state_models import END, VOCAB, Hashing, continuation

ASSISTANT, THINK = [1, 2], 3
_dice = random.Random(0)


def message(length):
    return [*_dice.choices(range(5, VOCAB), k=length), END]


class Drafting:
    def __init__(self, slots=2, rollback=24):
        self.inner = Hashing()
        self.contexts = ModelContexts(
            StrictStates(self.inner, 1, rollback), slots, 9999, rollback=rollback, eos_ids=[END]
        )
        self.drafter = ModelDrafter(self.contexts, VOCAB, VOCAB, 0.0)

    def start(self, slot, text, scope=None, *, idle=True):
        """How many rows it takes before the first round."""
        self.inner.rows = 0
        self.drafter.open(slot, scope)
        self.drafter.add_tokens(slot, 0, text)
        while idle and self.drafter.catch_up():
            pass
        return self.inner.rows

    def round(self, slot, depth, accepted):
        """How many rows it takes. Every draft is checked."""
        text, self.inner.rows = self.contexts.text(slot), 0
        chain = DraftChain(slot, depth, DraftPolicy(0, 1, Lane.GREEDY), [_dice.randrange(5, VOCAB)])
        self.drafter.begin([chain])
        for _ in range(depth):
            chain.tokens.append(int(next(self.drafter.next_logits([chain])).logits.argmax()))
        assert chain.tokens[1:] == continuation([*text, chain.tokens[0]], depth)
        self.drafter.add_tokens(slot, len(text), chain.tokens[: 1 + accepted])
        return self.inner.rows


@pytest.mark.parametrize(("depth", "rollback"), [(16, 24), (4, 4)])
def test_a_round_is_taken_back_to_any_position_without_computing_a_row_again(depth, rollback):
    drafting = Drafting(rollback=rollback)
    drafting.start(0, message(100))
    assert [drafting.round(0, depth, accepted) for accepted in range(depth + 1)] == [depth] * (depth + 1)
    assert drafting.round(0, depth, 0) == depth + 1


@pytest.mark.parametrize("idle", [True, False], ids=["between rounds", "in the first round"])
def test_a_turn_computes_only_what_follows_the_last_message_that_stays(idle):
    drafting, system = Drafting(), message(90)

    def turn(text, slot=0):
        rows = drafting.start(slot, [*text, *ASSISTANT, THINK], idle=idle) + drafting.round(slot, 4, 3)
        for _ in range(10):
            drafting.round(slot, 4, 2)
        return len(text) - (rows - 4 - 3)

    question = system + message(50)
    calls = [token for _ in range(4) for token in (*ASSISTANT, THINK, *message(20))]
    assert turn(question) == 0
    for done in range(1, 5):
        assert turn(question + calls[: 24 * done]) == len(question) + 24 * (done - 1)
    assert turn(question + ASSISTANT + message(30)) == len(question)
    assert turn(system + message(10), slot=1) == len(system)
    assert max(len(line.states) for line in drafting.contexts._lines) == MAX_STATES_PER_LINE


def test_another_scope_gets_no_state():
    drafting, text = Drafting(), message(100)
    assert [drafting.start(0, text, scope) for scope in "aba"] == [101, 101, 0]


@pytest.mark.parametrize("idle", [True, False], ids=["between rounds", "in the first round"])
@pytest.mark.parametrize("call", ["copy_kv", "save_state", "restore_state"])
def test_a_copy_without_memory_is_a_miss(call, idle):
    drafting, system = Drafting(), message(100)
    setattr(drafting.contexts._model, call, Mock(side_effect=MemoryError))
    drafting.start(0, system + message(50))
    assert drafting.start(1, system + message(9), idle=idle) + drafting.round(1, 4, 2) == 111 + 4
    assert drafting.round(1, 4, 2) == 4


def test_after_a_failed_pass_it_goes_on_from_a_saved_state():
    drafting = Drafting()
    drafting.start(0, message(100))
    drafting.round(0, 4, 4)
    drafting.inner.longest = 0
    with pytest.raises(MemoryError):
        drafting.round(0, 4, 4)
    drafting.inner.longest = 999
    assert drafting.round(0, 4, 4) == 5 + 4


@pytest.mark.parametrize("rollback", [3, 24])
def test_any_texts_and_tails_get_their_own_logits(rollback):
    contexts, dice, texts = Drafting(3, rollback).contexts, random.Random(rollback), [[]]
    for _ in range(60):
        contexts.open(slot := dice.randrange(3), None)
        text = contexts.text(slot)
        text += dice.choice(texts[-4:])[: dice.choice((99, dice.randrange(99)))] + dice.choices(range(9), k=9)
        for _ in range(5):
            if dice.random() < 0.4 and contexts.backlog(slot):
                contexts.compute(slot, 8)
            tail = dice.choices(range(2), k=dice.randint(0, 6))
            assert [contexts.logits([(slot, tail)]).logits.argmax()] == continuation([*text, *tail], 1)
            text += dice.choices(range(2), k=dice.randint(0, 3))
        texts.append(list(text))
