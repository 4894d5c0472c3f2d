"""Drafts under a grammar: the grammar's own save steps, and a drafter gets no credit for forced tokens."""

from copy import replace

import pytest

from dspark.drafters.blocks.drafter import BlockDrafter
from dspark.drafters.kind import DraftOutput
from dspark.sampling.grammar import GrammarSpec
from dspark.sampling.guidance import GrammarCompiler
from dspark.sampling.logit_edits import LogitEdits, first_state
from dspark.startup.speculative import PromptLookupSettings
from dspark_spark.drafting.proposals import Proposal
from dspark_spark.engine.api import GenerateRequest, SamplingParams
from dspark_spark.engine.batch import ForwardBatch
from dspark_spark.engine.grammar_drafts import make_grammar_draft
from dspark_spark.engine.pacing.early_stop import drop_useless_drafts
from dspark_spark.engine.sequence import new_sequence
from tests.support.rig import LENGTH, build_rig, plain_settings
from tests.support.token_automaton import TokenAutomaton

pytestmark = pytest.mark.on_packed

MERGED = (b' "', b' "x', b" -", b" true", b" false")
QUOTE, QUOTE_X = 256, 257
EOS = 256 + len(MERGED)


class MergingTokenizer:
    """Bytes, and a few tokens that begin with a space, as real vocabularies have them."""

    eos_ids = (EOS,)
    pieces = (*(bytes([byte]) for byte in range(256)), *MERGED)

    def encode(self, text):
        ids, rest = [], text.encode()
        while rest:
            piece = max((piece for piece in self.pieces if rest.startswith(piece)), key=len)
            ids.append(self.pieces.index(piece))
            rest = rest.removeprefix(piece)
        return ids

    def decode_bytes(self, ids):
        return b"".join(self.pieces[token] for token in ids if token < EOS)


@pytest.fixture(scope="module")
def compile_regex(parts):
    compiler = GrammarCompiler(MergingTokenizer(), parts.model.config.vocab_size)
    return lambda regex: compiler.compile(GrammarSpec("regex", regex))


@pytest.mark.parametrize(
    ("value", "expected"),
    [('"[a-z]*"', b'key: "'), ("-?[0-9]+", b"key: "), ("(true|false)", b""), ("[0-9]", b"")],
)
def test_the_guess_is_the_fixed_text_unless_the_model_would_merge_it(parts, compile_regex, value, expected):
    state = first_state(LogitEdits(grammar=compile_regex(f"key: {value}")), [1], parts.model.config.vocab_size)
    draft = make_grammar_draft(state, state.forced(15), MergingTokenizer())
    assert MergingTokenizer().decode_bytes(draft) == expected


def rig_with_lookup(parts, depth=8, pass_seconds=None):
    settings = plain_settings(slots=2, max_context=LENGTH, adaptive_depth=pass_seconds is not None)
    lookup = PromptLookupSettings(depth, searches_request_text=False)
    merging = replace(parts, tokenizer=MergingTokenizer())
    return build_rig(merging, settings=settings, copies=lookup, pass_seconds=pass_seconds)


FIELDS = 'a: "[x-z]{2}",b: "[x-z]{2}",c: "[x-z]{2}"'


@pytest.mark.parametrize("sampling", [{}, {"temperature": 1.0, "seed": 5, "lane": "match"}])
@pytest.mark.parametrize(("favoured", "saved_steps"), [(QUOTE, 3), (QUOTE_X, 0)])
def test_a_right_guess_saves_a_step_and_no_guess_changes_a_text(parts, compile_regex, sampling, favoured, saved_steps):
    rig = rig_with_lookup(parts)
    fields = {"grammar": compile_regex(FIELDS), "logit_bias": {favoured: 50}, "ignore_eos": False, "max_tokens": 60}
    alone = rig.answer([1, 2], speculate=False, **fields, **sampling)
    drafted = rig.answer([1, 2], **fields, **sampling)
    assert (drafted.ids, drafted.finish) == (alone.ids, "stop")
    assert alone.last.stats.rounds == 0
    assert len(drafted.deltas) == len(alone.deltas) - saved_steps
    rig.check_idle()


@pytest.mark.parametrize("limit", [{"depth": 1}, {"pass_seconds": lambda tokens: 0.01 * tokens}])
def test_forced_tokens_are_not_drafted_beyond_the_depth_or_where_rows_are_expensive(parts, compile_regex, limit):
    rig = rig_with_lookup(parts, **limit)
    stats = rig.answer([1, 2], grammar=compile_regex(FIELDS), ignore_eos=False, max_tokens=60).last.stats
    assert stats.copied == (0, 0)


# A text that repeats FIRST, SECOND and two forced tokens. The grammar also allows OTHER in place of the first two.
FIRST, SECOND, FORCED, LAST_FORCED, OTHER, FORBIDDEN = range(10, 16)
CYCLE = [{FIRST: 1, OTHER: 1}, {SECOND: 2, OTHER: 2}, {FORCED: 3}, {LAST_FORCED: 0}]


@pytest.mark.parametrize(
    ("lane", "drafts", "verified"),
    [
        ("greedy", [FIRST, SECOND, FORCED, FORBIDDEN], 1),
        ("match", [FIRST, FORBIDDEN], 1),
        ("greedy", [FORBIDDEN], 0),
        ("greedy", [FIRST, SECOND, FORCED, LAST_FORCED], 4),
        ("ratio", [FIRST, SECOND, FORCED, FORBIDDEN], 4),  # a draft must not decide whether it is verified
    ],
)
def test_drafts_that_cannot_save_a_step_take_no_rows(lane, drafts, verified):
    params = SamplingParams(temperature=float(lane != "greedy"), seed=1, grammar=TokenAutomaton(CYCLE, EOS + 1))
    sequence = new_sequence(GenerateRequest("r", (1,), params, lane=lane), MergingTokenizer(), EOS + 1, 99)
    cut = drop_useless_drafts(ForwardBatch([(sequence, None)], []), {sequence.slot: Proposal(drafts, [])})
    assert cut[sequence.slot].tokens == drafts[:verified]


@pytest.mark.parametrize("temperature", [0.0, 1.0])
def test_a_drafter_that_only_foresees_forced_tokens_is_paused_but_not_for_free_text(parts, monkeypatch, temperature):
    following = {FIRST: SECOND, SECOND: FORCED}

    def draft(_drafter, chain):
        return DraftOutput(None, 5.0, following.get(chain.tokens[-1], FORBIDDEN))

    monkeypatch.setattr(BlockDrafter, "_predict", draft)
    rig = rig_with_lookup(parts, pass_seconds=lambda tokens: 0.01)
    rig.laps_take(link=3, verify=10)
    fields = {
        "grammar": TokenAutomaton(CYCLE, parts.model.config.vocab_size),
        "logit_bias": {OTHER: -100},
        "temperature": temperature,
        "max_tokens": 200,
    }

    def seconds(*, speculate):
        began_s = rig.engine.stopwatch.now_s()
        rig.answer([1, 2], speculate=speculate, **fields)
        return rig.engine.stopwatch.now_s() - began_s

    alone_s = seconds(speculate=False)
    assert seconds(speculate=True) > 1.05 * alone_s  # the first trial
    assert seconds(speculate=True) < 1.02 * alone_s
    assert rig.answer([1, 2], temperature=temperature, max_tokens=4).last.stats.drafted > 0
