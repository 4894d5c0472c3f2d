"""What one scope gets does not depend on what another has sent, as long as the cache can hold both.

Depths are fixed: the planner's rates and times are those of the whole server.
"""

import random
from copy import replace

import pytest

from dspark.drafters.answers.memory import AnswerMemory
from dspark.models.engines.packed.network import PackedNetwork
from dspark.random_models.tiny_pair import write_target_with_mtp_head
from dspark.startup.speculative import PromptLookupSettings
from dspark_spark.engine.engine import Engine
from dspark_spark.engine.prompt_lookup.earlier_answers import EarlierAnswers
from dspark_spark.engine.runner import EngineRunner
from dspark_spark.engine.sequence import Sequence
from dspark_spark.monitoring.metrics import ServerMetrics
from tests.dspark.drafters.mtp.heads import parts_of
from tests.lab.sim.toy_states import StrictStates
from tests.support.rig import LENGTH, Rig, build_rig, plain_settings, with_draft_model
from tests.support.state_models import count_rows

pytestmark = pytest.mark.system
TURNS, ANSWER = 6, 8
LETTERS = tuple(range(40, 46))
"""The tokens are so few that texts repeat themselves."""
ROOM = 2 * TURNS
"""Slots in which no text has to give way."""


@pytest.fixture(scope="module", params=["block drafter", "draft model", "translated draft model", "MTP head", "copies"])
def kind(request):
    return request.param


@pytest.fixture(scope="module", params=["dense", "recurrent"])
def pair(request, kind, packed, tmp_path_factory):
    if kind == "MTP head":
        layers = {"layer_types": ["full_attention"] * 4} if request.param == "dense" else {}
        parts = parts_of(write_target_with_mtp_head(tmp_path_factory.mktemp("head"), **layers), shortlist=64)
    else:
        parts = packed if request.param == "dense" else replace(packed, model=StrictStates(packed.model, 1000))
    if "draft model" in kind:
        small = request.getfixturevalue("sibling_pair" if kind == "draft model" else "stranger_pair")
        parts = with_draft_model(parts, small.target, small.drafter, depth=3)
    assert parts.model.description.saves_states == (request.param == "recurrent")
    return parts


def rig_of(parts, kind, slots, remembers=True, worker=None):
    """Where there is a worker, only that remembers answers."""
    memory = AnswerMemory(scopes=8, tokens=1024) if remembers else None
    settings = plain_settings(slots, LENGTH, 32, enable_prefix_caching=True, prefix_cache_gib=0.1)
    if kind != "copies":
        hello = {"max_slots": ROOM, "max_in_flight": ROOM, "step_deadline_ms": 600_000}
        worker = worker or parts.worker(ROOM, answers=memory, **hello)
        return build_rig(parts, settings=settings, worker=worker, answers=EarlierAnswers(None, 288))
    core = Engine(
        parts.model,
        parts.tokenizer,
        settings,
        lookup_settings=PromptLookupSettings(depth=4),
        answers=EarlierAnswers(memory, 288),
    )
    return Rig(parts, EngineRunner(core, ServerMetrics(4)), None)


def traffic(seed):
    """Each turn has a prompt of the other scope, and one's own: its beginning, its end or all of it is the other's."""
    dice, ways = random.Random(seed), ["ends", "begins", "is"]

    def words():
        return dice.choices(LETTERS, k=dice.randint(40, 60))

    for way in dice.sample(ways, len(ways)):
        theirs, own = words(), words()
        first = {"ends": own + theirs, "begins": theirs + own, "is": theirs}[way]
        yield theirs, first
        again = first[: len(own)] + words() if way == "ends" else first + words()
        yield dice.choice([again, first, theirs + words()]), again


def seen(rig, seed, disguise, rows, drafts):
    """All that the scope "own" can observe. The rows of target and drafter stand for its times."""
    drafts.clear()
    dice, observed = random.Random(seed), []
    for theirs, own in traffic(seed):
        other = rig.ask([token + disguise for token in theirs], max_tokens=ANSWER, cache_salt="other")
        if alone := dice.random() < 0.7 or own[-len(theirs) :] == theirs:
            rig.finish(other)
        rows.clear()
        sampling = dice.choice([{}, {"temperature": 0.8, "seed": seed}]) | dice.choice(
            [{}, {"allowed_token_ids": LETTERS}]
        )
        reader = rig.answer(own, max_tokens=ANSWER, cache_salt="own", **sampling)
        observed.append((reader.last.cached_tokens, reader.ids, reader.last.stats, alone and sum(rows)))
        rig.finish(other)
    return observed, list(drafts)


@pytest.mark.expensive_except("dense-block drafter-0", "dense-draft model-0", "recurrent-copies-0")
@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 12))])
def test_a_scope_cannot_tell_what_another_has_sent(pair, kind, seed, monkeypatch):
    """Every text is offloaded and restored if there is one slot. With many, they stay side by side."""
    rows, drafts, commit = count_rows(monkeypatch, PackedNetwork, "run"), [], Sequence.commit

    def noted(sequence, drafted, *others):
        drafts.extend(drafted if sequence.request.cache_salt == "own" else ())
        return commit(sequence, drafted, *others)

    monkeypatch.setattr(Sequence, "commit", noted)
    slots = 1 if seed % 2 else ROOM
    guessed, missed = (seen(rig_of(pair, kind, slots), seed, disguise, rows, drafts) for disguise in (0, 100))
    assert guessed == missed
    assert drafts
    assert any(hit for hit, *_ in guessed[0])


@pytest.mark.expensive_except("dense-block drafter-*", "dense-copies-*")
@pytest.mark.parametrize("sampling", [{}, {"temperature": 0.8, "seed": 3, "lane": "auto"}], ids=["greedy", "seeded"])
def test_an_answer_drafts_only_in_its_own_scope_and_changes_no_text(pair, kind, sampling):
    def asked(rig, salt):
        reader = rig.answer(range(40, 60), max_tokens=20, cache_salt=salt, **sampling)
        return reader.ids, reader.last.stats

    rig = rig_of(pair, kind, 2)
    text, forgetful = asked(rig_of(pair, kind, 2, remembers=False), "own")
    assert asked(rig, "own") == (text, forgetful)
    again = [asked(rig, "own") for _ in range(3)]
    assert [ids for ids, _ in again] == [text] * 3
    assert again[-1][1].rounds + again[-1][1].target_only_steps < forgetful.rounds + forgetful.target_only_steps
    assert asked(rig, "other") == (text, forgetful)
    second_verifier = rig_of(pair, kind, 2, worker=rig.wire and rig.wire.worker)
    assert asked(second_verifier, "own") == (text, forgetful)
