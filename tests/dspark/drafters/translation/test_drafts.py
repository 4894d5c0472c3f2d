"""Drafts from a model with another tokenizer: of one that knows the text, and of a tiny one over the real wire."""

from copy import replace
from functools import partial

import numpy as np
import pytest

from dspark.drafters.kind import DraftChain, DraftPolicy
from dspark.drafters.small_model.contexts import ModelContexts
from dspark.drafters.translation import drafter as translating
from dspark.drafters.translation import next_token
from dspark.drafters.translation.drafter import TranslatingDrafter
from dspark.models.segments import ForwardResult
from dspark.native import step_library
from dspark.sampling.philox import Keys
from dspark_proto import Lane
from dspark_workers.chain import ChainSampler, ProposalBuilder
from tests.dspark.drafters.translation.vocabularies import PAIRS, TEXT, translator
from tests.lab.sim.toy_states import StrictStates
from tests.support.drafts import work_ahead
from tests.support.rig import build_rig, load_parts, with_draft_model
from tests.support.state_models import Hashing

pytestmark = pytest.mark.system

GREEDY, SAMPLED = DraftPolicy(0, 1, Lane.GREEDY), DraftPolicy(1.0, 32, Lane.RATIO)


class Reciter:
    """A model that knows the text in its own tokens, and is at a loss wherever it is cut otherwise."""

    description = Hashing().description

    def __init__(self, own, start, sureness=12.0):
        self.text, self.size, self.sureness = [*start, *own.encode_bytes(TEXT.encode())], len(own.pieces), sureness
        self.ends = np.cumsum([len(own.pieces[token]) for token in self.text]).tolist()
        self.pieces, self.passes, self.starts, self.broken = own.pieces, [], [], None

    def new_cache(self, slots, length, pool=None):
        return [[] for _ in range(slots)]

    def copy_kv(self, cache, source, slot, count):
        cache[slot] = cache[source][:count]

    def forward(self, cache, segments, *, logit_rows, tap_layers=()):
        self.passes.append([len(segment.tokens) for segment in segments])
        self.starts += [segment.start for segment in segments]
        rows = []
        for segment in segments:
            assert len(cache[segment.slot]) >= segment.start
            line = cache[segment.slot] = [*cache[segment.slot][: segment.start], *segment.tokens]
            for position in range(segment.start, len(line)):
                if tree := segment.tree:
                    rows.append([*line[: tree.start], *(line[place] for place in tree.path_to(position))])
                else:
                    rows.append(line[: position + 1])
        return ForwardResult(np.array([self._after(rows[row]) for row in logit_rows], np.float32), None)

    def _after(self, tokens):
        logits, read = np.linspace(0, -1, self.size), sum(len(self.pieces[token]) for token in tokens)
        if read in self.ends[:-1]:
            logits[self.text[self.ends.index(read) + 1]] = self.sureness
        return logits * np.nan if read == self.broken else logits


class Rounds:
    def __init__(self, target="llama3", own="smollm", stop_below=0.0, room=2000, rollback=None, tree_capacity=0, **how):
        pair = translator(target, own)
        self.model, self.pieces = Reciter(pair.draft, pair.frames.start, **how), pair.target.pieces
        self.text = list(pair.target.encode_bytes(TEXT.encode()))
        model = self.model if rollback is None else StrictStates(self.model, 1, rollback)
        contexts = ModelContexts(
            model, 3, room, rollback=rollback, eos_ids=rollback and (), tree_capacity=tree_capacity
        )
        self.drafter = TranslatingDrafter(contexts, pair, stop_below)
        self.sampler = ChainSampler(self.drafter, len(self.pieces))
        for slot in range(3):
            self.drafter.open(slot, slot)

    def drafts(self, *known, depth=4, policy=GREEDY, seed=0):
        """A round of one request for each number of tokens that are known."""
        drafts = []
        for slot, count in enumerate(known):
            self.drafter.add_tokens(slot, 0, self.text[: count - 1])
            chain = DraftChain(slot, depth, policy, [self.text[count - 1]], works_ahead=True)
            drafts.append(ProposalBuilder(chain, count - 1, Keys(seed, 0, count)))
        self.model.passes.clear()
        self.sampler.sample(drafts)
        return drafts


@pytest.mark.expensive_except("llama3-smollm", "sentencepiece-smollm")
@pytest.mark.parametrize(("target", "own"), PAIRS)
def test_a_model_that_knows_the_text_drafts_the_targets_tokens(target, own):
    """This includes tokens that it spells in pieces, and those after a token that ends inside one of its own."""
    rounds = Rounds(target, own)
    ends, missed = np.cumsum([len(rounds.pieces[token]) for token in rounds.text]).tolist(), []
    for count in range(4, len(rounds.text) - 2):
        (draft,) = rounds.drafts(count, depth=2)
        if draft.proposal.tokens[0] != rounds.text[count]:
            missed.append((TEXT.encode()[: ends[count - 1]][-12:], rounds.pieces[rounds.text[count]]))
    assert len(missed) <= len(rounds.text) * 0.06, missed  # inside one of its tokens that is longer than it heals
    assert len(set(ends) ^ set(rounds.model.ends)) > len(rounds.text) * 0.2


def test_the_pass_that_looks_ahead_for_a_draft_is_the_first_of_the_next():
    rounds = Rounds()
    (draft,) = rounds.drafts(4, depth=16)
    assert draft.proposal.tokens == rounds.text[4:20]
    first, last = (sum(len(rounds.pieces[token]) for token in rounds.text[:count]) for count in (4, 20))
    assert len(rounds.model.passes) <= sum(first <= end <= last for end in rounds.model.ends)


def test_an_unlikely_continuation_gets_no_pass_to_look_ahead(monkeypatch):
    def passes_and_drafts(sureness):
        rounds = Rounds(stop_below=0.55, sureness=sureness)
        found = [(rounds.drafts(count)[0].proposal.tokens, len(rounds.model.passes)) for count in range(4, 60, 3)]
        return sum(passes for _, passes in found), [drafts for drafts, _ in found]

    (unsure_passes, _), sure = passes_and_drafts(3.0), passes_and_drafts(12.0)
    monkeypatch.setattr(next_token, "MIN_FOLLOWED_PROBABILITY", 0.0)
    assert unsure_passes < passes_and_drafts(3.0)[0]
    assert sure[1] == passes_and_drafts(12.0)[1]


def test_requests_share_their_passes_and_get_the_drafts_that_they_get_alone():
    alone = [(rounds := Rounds(), rounds.drafts(count)[0]) for count in (5, 30, 61)]
    together = Rounds()
    assert [one.proposal.tokens for one in together.drafts(5, 30, 61)] == [one.proposal.tokens for _, one in alone]
    assert len(together.model.passes) < sum(len(rounds.model.passes) for rounds, _ in alone)


@pytest.mark.parametrize("rollback", [8, 24])
def test_a_model_with_a_recurrent_state_drafts_the_same_and_never_starts_anew(rollback):
    plain, recurrent = Rounds(), Rounds(rollback=rollback)
    plain.text[5::6] = recurrent.text[5::6] = [plain.text[2]] * len(plain.text[5::6])  # so that drafts are rejected
    same = 0
    for count in range(4, 64, 3):
        wanted, drafted = (rounds.drafts(count, depth=16)[0].proposal.tokens for rounds in (plain, recurrent))
        if drafted[0] == wanted[0]:
            same += 1
    assert (recurrent.model.starts.count(0), recurrent.drafter._contexts._model.copies["restored"]) == (1, 0)
    assert same >= (18 if rollback == 24 else 10)  # a word that it could not take back gets no drafts


def test_logits_that_are_no_numbers_fail_their_request_alone():
    rounds = Rounds()
    rounds.model.broken = rounds.model.ends[3]
    broken, other = rounds.drafts(1, 60)
    assert (broken.error is None, other.error, other.proposal.tokens) == (False, None, rounds.text[60:64])


@pytest.mark.parametrize("stop_below", [0.0, 0.1])
def test_no_pass_follows_a_draw_of_the_ratio_lane(stop_below):
    """Else the draws would decide whether the reply is late, also by way of guesses at the next round."""
    found = []
    for seed in range(20):
        rounds = Rounds(stop_below=stop_below, sureness=4.0)
        (first,) = rounds.drafts(8, policy=SAMPLED)
        work_ahead(rounds.sampler, first)
        (draft,) = rounds.drafts(10, policy=SAMPLED, seed=seed)
        *sure, drawn = draft.proposal.tokens[: draft.drawn]
        assert [len(row) > 1 for row in draft.proposal.rows[: draft.drawn]] == [False] * len(sure) + [True]
        found.append((str((sure, rounds.model.passes)), drawn))
    assert [len(set(column)) > 1 for column in zip(*found, strict=True)] == [False, True]


@pytest.mark.parametrize(("target", "own"), [pair for pair in PAIRS if pair[1] == "smollm"])
def test_a_tree_prepares_the_same_drafts_as_single_guesses_in_fewer_passes(target, own):
    def prepare(tree_capacity):
        rounds = Rounds(target, own, sureness=6.5, tree_capacity=tree_capacity)
        prepared = []
        pass_count = 0
        for count in range(8, 60, 5):
            (sent,) = rounds.drafts(count, depth=3)
            rounds.model.passes.clear()
            guesses = work_ahead(rounds.sampler, sent)
            pass_count += len(rounds.model.passes)
            draft = ProposalBuilder(DraftChain(0, 3, GREEDY, [rounds.text[count + 3]]), count + 3, sent.keys)
            guesses.hand_over(tuple(rounds.text[count - 1 : count + 4]), draft)
            prepared.append([drafted.token for drafted in draft.prepared])
        return prepared, pass_count

    in_tree, tree_passes = prepare(tree_capacity=2200)
    one_by_one, single_passes = prepare(tree_capacity=0)
    assert in_tree == one_by_one
    assert sum(len(drafts) == 3 for drafts in in_tree) > 5
    assert tree_passes < single_passes


def test_a_long_prompt_is_translated_between_rounds(monkeypatch):
    monkeypatch.setattr(translating, "TRANSLATION_CHUNK_TOKENS", 20)
    rounds = Rounds()
    assert [draft.drawn for draft in rounds.drafts(70, 10)] == [0, 4]
    while rounds.drafter.catch_up():
        pass
    assert rounds.drafts(70)[0].proposal.tokens == rounds.text[70:74]
    assert rounds.model.passes[0][0] < 10


def test_a_model_with_a_short_context_drafts_to_the_end_of_a_long_text():
    rounds = Rounds(room=128)
    rounds.model._after = lambda tokens: np.linspace(0, -9, rounds.model.size) + 0 / (len(tokens) <= 128)
    assert len(rounds.model.text) > 200
    assert {rounds.drafts(count, depth=1)[0].drawn for count in range(4, len(rounds.text), 3)} == {1}


PROMPT = [64, 65, 66]
LANES = {
    "greedy": {},
    "match": {"temperature": 0.5, "seed": 5, "lane": "match"},
    "ratio": {"temperature": 0.5, "seed": 5},
}


@pytest.fixture(scope="module")
def make(packed_pair, stranger_pair):
    if step_library.library() is None:
        pytest.skip("needs the compiled pass")
    parts = load_parts(packed_pair.target, packed_pair.drafter)
    return partial(with_draft_model, parts, stranger_pair.target, stranger_pair.drafter)


@pytest.mark.parametrize("lane", ["greedy", "match"])
def test_the_text_is_that_of_the_target_alone(make, lane):
    rig = build_rig(make(stop_below=0.2))
    drafted = rig.answer(PROMPT, max_tokens=80, **LANES[lane])
    assert drafted.ids == rig.answer(PROMPT, speculate=False, max_tokens=80, **LANES[lane]).ids
    assert 10 < drafted.last.stats.accepted < drafted.last.stats.verified
    rig.check_idle()


@pytest.mark.parametrize("support", [None, 0])
def test_sampled_rows_pass_the_audit(make, support):
    parts = make(stop_below=0.2)
    parts = replace(parts, drafter=replace(parts.drafter, draft_support=support))
    rig = build_rig(parts, worker=parts.worker(dense_rows=True, step_deadline_ms=600_000), dense_rows=True)
    stats = rig.answer(PROMPT, max_tokens=80, **LANES["ratio"]).last.stats
    assert (rig.labelled("draft_audits_total"), stats.accepted > 10) == ({"passed": stats.verified}, True)


@pytest.mark.expensive_except("ratio")
@pytest.mark.parametrize("lane", LANES)
def test_working_ahead_keeps_the_text_and_passes_the_audit(make, lane):
    parts = make(stop_below=0.2)
    worker = parts.worker(ahead="on", step_deadline_ms=600_000)
    rig = build_rig(parts, worker=worker)
    answer = rig.answer(PROMPT, max_tokens=60, **LANES[lane])
    assert worker.counters.ahead_hits > 2
    if lane == "ratio":
        assert rig.labelled("draft_audits_total") == {"passed": answer.last.stats.verified}
    else:
        assert answer.ids == rig.answer(PROMPT, speculate=False, max_tokens=60, **LANES[lane]).ids
