"""Every parameter in every lane, through engine, wire and worker, against a reference that knows of no drafts.

The reference reads each finished text once and says what law each token had. Greedy tokens must be its maxima. A
sampled token's place in its own cumulative law must be uniform, and the sum of all surprises what the laws expect.
Greedy and match texts must also equal those without speculation.
"""

import json
from collections import Counter
from functools import cache

import numpy as np
import pytest
from llguidance import LLMatcher, LLTokenizer

from dspark.models.segments import Segment
from dspark.random_models.tiny_pair import byte_tokenizer
from dspark.sampling import block_verification, guidance
from dspark.sampling.grammar import GrammarSpec
from dspark.sampling.grammar_trial import translate_grammar
from dspark.sampling.schemas.source import Schema
from dspark.sampling.tickets import pick
from tests.lab.proof.chi_square import chi_square, z_test
from tests.support.rig import LENGTH, build_rig, plain_settings

VOCAB, EOS, TOKENS, ALPHA = 288, 257, 32, 1e-6
CLOSE = ord("}") - 33  # its id; the tiny target would answer "{}"
LANES = ("none", "ratio", "match", "greedy")
MANY = 100  # texts in the slow run of the ratio lane, the only one whose law depends on the drafts being judged well
SCHEMA = {
    "type": "object",
    "properties": {"a": {"type": "string", "maxLength": 9}, "b": {"type": "boolean"}},
    "required": ["a", "b"],
    "additionalProperties": False,
}
CALL, ARGUMENTS = '("f(" | "go(") schema_0 ")"', (Schema("f", json.dumps(SCHEMA), arguments=True),)
STOPS = tuple("aeiouAEIOU")
PARAMETERS = {
    "temperature": {},
    "top_k": {"top_k": 3},
    "top_p": {"top_p": 0.7},
    "min_p": {"min_p": 0.2},
    "logit_bias": {"logit_bias": dict.fromkeys(range(0, 256, 4), 2.0)},
    "presence_penalty": {"presence_penalty": -2.0},
    "frequency_penalty": {"frequency_penalty": 2.0},
    "repetition_penalty": {"repetition_penalty": 1.5},
    "min_tokens": {"min_tokens": 12, "stop_token_ids": tuple(range(60))},
    "bad_words": {"bad_words": tuple((a, b) for a in range(0, 256, 4) for b in range(0, 256, 8))},
    "allowed_token_ids": {"allowed_token_ids": tuple(range(160))},
    "stop": {"stop": STOPS, "logprobs": 0},
    "include_stop_str_in_output": {"stop": STOPS, "include_stop_str_in_output": True},
    "logprobs": {"logprobs": 5, "top_k": 3, "frequency_penalty": 1.0},
    "prompt_logprobs": {"prompt_logprobs": 2, "logprobs": 0},
    "n": {},
    "priority": {},
    "json_object": {"grammar": GrammarSpec("json_schema", '{"type": "object"}'), "logit_bias": {CLOSE: -20.0}},
    "json_schema": {"grammar": GrammarSpec("json_schema", json.dumps(SCHEMA))},
    "json_schema and logprobs": {"grammar": GrammarSpec("json_schema", json.dumps(SCHEMA)), "logprobs": 2},
    "regex": {"grammar": GrammarSpec("regex", "([ -~]{4}--){2,4}")},
    "choice": {
        "grammar": GrammarSpec(
            "choice", json.dumps([chr(33 + i // 90) + chr(33 + i % 90) + "ok" for i in range(8100) if i % 7])
        )
    },
    "grammar": {"grammar": GrammarSpec("grammar", 'root ::= [0-~] [0-~] root ")" | [!-/]')},
    "forced tool call": {"grammar": GrammarSpec("lark", f"start: {CALL}", schemas=ARGUMENTS)},
    "tool call in free text": {
        "grammar": GrammarSpec(
            "lark", f"start: (head {CALL})* TEXT\nhead[lazy]: TEXT /[A-Z]/\nTEXT: /(.|\\n)*/", schemas=ARGUMENTS
        )
    },
}
compiler_of = cache(guidance.GrammarCompiler)


def generate(parts, name, lane, count, speculate):
    """Prompts and readers. The prompts share a prefix, so most start from the cache."""
    settings = plain_settings(slots=4, max_context=LENGTH, max_num_batched_tokens=32, enable_prefix_caching=True)
    rig = build_rig(parts, settings=settings, deadline_ms=600_000)
    params = {"temperature": 0.0 if lane == "greedy" else 0.9, "max_tokens": TOKENS, **PARAMETERS[name]}
    if "grammar" in params:
        params["grammar"] = compiler_of(parts.tokenizer, VOCAB).compile(params["grammar"])
    asked = []
    for index in range(count):
        prompt = [*range(20), index * 37 % 256]
        own = {"seed": 1, "choice": index} if name == "n" else {"seed": index}
        own |= {"priority": -index if name == "priority" else 0, "lane": "ratio" if lane == "none" else lane}
        asked.append((prompt, rig.ask(prompt, speculate=speculate, ignore_eos=False, **params, **own)))
        rig.turns(1)
        if index % 12 == 11 or index == count - 1:
            rig.finish(*(reader for _, reader in asked[-12:]))
    assert (rig.total("spec_decode_num_accepted_tokens_total") > 0) == speculate
    assert (rig.total("num_preemptions_total") > 0) == (name == "priority")
    assert rig.labelled("proposal_discards_total") == {}
    rig.check_idle()
    return asked


def law_of(logits, prompt, text, p, matcher):
    row = logits.astype(np.float64)
    for token, bias in p.get("logit_bias", {}).items():
        row[token] += bias
    seen, penalty = list({*prompt, *text}), p.get("repetition_penalty", 1)
    row[seen] = np.where(row[seen] > 0, row[seen] / penalty, row[seen] * penalty)
    counts = np.bincount(text, minlength=VOCAB) if text else np.zeros(VOCAB)
    row -= p.get("frequency_penalty", 0) * counts + np.where(counts > 0, p.get("presence_penalty", 0), 0)
    if len(text) < p.get("min_tokens", 0):
        row[[EOS, *p["stop_token_ids"]]] = -np.inf
    row[[b for a, b in p.get("bad_words", ()) if text and text[-1] == a]] = -np.inf
    row[len(p.get("allowed_token_ids", row)) :] = -np.inf
    if matcher:
        row[np.frombuffer(matcher.compute_logit_bias(), np.uint8)[:VOCAB] == 0] = -np.inf
    law = np.exp((row - row.max()) / 0.9)
    order = np.argsort(-law, kind="stable")
    law[law < p.get("min_p", 0)] = 0
    law[order[p.get("top_k", VOCAB) :]] = 0
    law[order[np.searchsorted(law[order].cumsum(), p.get("top_p", 2) * law.sum()) + 1 :]] = 0
    return law / law.sum()


def check_logprobs(entries, rows, tokens, top):
    assert [entry.token_id for entry in entries] == ([] if top is None else tokens)
    for entry, row in zip(entries, rows.astype(np.float64), strict=False):
        row -= np.logaddexp.reduce(row)
        order = np.argsort(-row, kind="stable").tolist()
        assert (entry.rank, [token for token, _ in entry.top]) == (order.index(entry.token_id) + 1, order[:top])
        assert all(abs(value - row[token]) < 1e-5 for token, value in (entry[:2], *entry.top))


def check_end(tokenizer, reader, p):
    stops = {tokenizer.encode(stop)[0] for stop in p.get("stop", ())}
    ends = [token in {EOS, *stops, *p.get("stop_token_ids", ())} for token in reader.ids]
    assert not any(ends[:-1])
    assert reader.finish == "stop" if ends[-1] else (reader.finish, len(ends)) == ("length", TOKENS)
    hidden = ends[-1] and not p.get("include_stop_str_in_output")
    assert reader.text == tokenizer.decode(reader.ids[:-1] if hidden else reader.ids)


def tokens_with_laws(parts, name, asked):
    p, slot, first = PARAMETERS[name], parts.model.new_cache(1, LENGTH), None
    if "grammar" in p:
        tokenizer = LLTokenizer(byte_tokenizer(VOCAB).to_str(), eos_token=EOS)
        first = LLMatcher(tokenizer, translate_grammar(*guidance.source_of(p["grammar"]))[0])
    for prompt, reader in asked:
        text, matcher = reader.ids, first and first.deep_copy()
        logits = parts.model.forward(slot, [Segment(0, 0, prompt + text)]).logits
        rows = logits[len(prompt) - 1 :]
        check_end(parts.tokenizer, reader, p)
        check_logprobs([e for d in reader.deltas for e in d.logprobs], rows, text, p.get("logprobs"))
        scores = [e for d in reader.deltas for e in d.prompt_logprobs]
        check_logprobs(scores, logits, prompt[1:], p.get("prompt_logprobs"))
        for index, token in enumerate(text):
            yield token, law_of(rows[index], prompt, text[:index], p, matcher)
            assert not matcher or matcher.consume_token(token)


def p_value(pairs):
    rng, places, surprise = np.random.default_rng(0), Counter(), np.zeros(3)
    undraftable = np.zeros(3)  # a rule that leans towards q gives too few of the ids that the drafter lacks
    for token, law in pairs:
        assert law[token] > 0
        if law[token] < 1:
            places[int(8 * (law[law > law[token]].sum() + rng.random() * law[law == law[token]].sum()))] += 1
            possible = law[law > 0]
            mean = possible @ np.log(possible)
            surprise += np.log(law[token]), mean, possible @ (np.log(possible) - mean) ** 2
            share = law[2::3].sum()
            undraftable += token % 3 == 2, share, share * (1 - share)
    uniform = chi_square([[(places[cell], places.total() / 8) for cell in range(8)]])
    return min(uniform.p, z_test(*surprise).p, z_test(*undraftable).p)


@pytest.mark.expensive_except("temperature-*", "top_p-match-5", "repetition_penalty-match-5", "json_schema-match-5")
@pytest.mark.parametrize(
    ("lane", "count"), [*((lane, 5) for lane in LANES), pytest.param("ratio", MANY, marks=pytest.mark.slow)]
)
@pytest.mark.parametrize("name", PARAMETERS)
@pytest.mark.system
def test_cell(packed, name, lane, count):
    count *= 4 if name == "choice" else 1  # its texts have two free tokens
    asked = generate(packed, name, lane, count, speculate=lane != "none")
    pairs = list(tokens_with_laws(packed, name, asked))
    if lane == "greedy":
        assert all(token == law.argmax() for token, law in pairs)
    else:
        assert p_value(pairs) > ALPHA
    if lane in ("greedy", "match"):
        plain = generate(packed, name, lane, count, speculate=False)
        assert [reader.ids for _, reader in asked] == [reader.ids for _, reader in plain]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["top_k", "tool call in free text"])
def test_the_table_finds_a_correction_that_is_drawn_from_p(packed, monkeypatch, name):
    monkeypatch.setattr(block_verification.VerificationBranch, "correction", lambda self, u64: pick(self.tickets, u64))
    assert p_value(tokens_with_laws(packed, name, generate(packed, name, "ratio", MANY, True))) < ALPHA
