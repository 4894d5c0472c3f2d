"""Grammars under drafts: masks roll back, and a grammar may begin, end and terminate inside an accepted run."""

import asyncio
import json
import os
import random
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from copy import replace

import numpy as np
import pytest

from dspark.sampling import grammar_trial, guidance
from dspark.sampling.dyadic import sparse_row
from dspark.sampling.grammar import GrammarError, GrammarSpec
from dspark.sampling.guidance import LONGEST_SOURCE, GrammarCompiler
from dspark.sampling.processors import NothingLeftError
from dspark.sampling.schemas.source import Schema
from dspark_spark.drafting.proposals import Proposal
from dspark_spark.engine.acceptance import sample, verify_proposal
from dspark_spark.engine.api import GenerateRequest, SamplingParams
from dspark_spark.engine.async_engine import EngineBridge
from dspark_spark.engine.pacing.early_stop import cut_at_forbidden_draft
from dspark_spark.engine.sequence import new_sequence
from tests.support.processes import wait_until
from tests.support.token_automaton import TokenAutomaton

VOCAB, EOS, OTHER_EOS = 300, 256, 257
CALLS = GrammarSpec("lark", 'start: head /[0-9]+/ ">" /[a-z]+/\nhead[lazy]: /[a-z]*/ "<"')
RULES = [("greedy", "block"), ("match", "block"), ("ratio", "block"), ("ratio", "standard")]


class Bytes:
    """A tokenizer that puts a space before a text, as SentencePiece does, and parses one special token."""

    eos_ids = (EOS, OTHER_EOS)

    def encode(self, text):
        return [EOS] if "</s>" in text else list(b" " + text.encode())

    def decode_bytes(self, ids):
        return bytes(token for token in ids if token < 256)


compiled = GrammarCompiler(Bytes(), VOCAB).compile


def behind(grammar, tokens):
    for token in tokens:
        grammar = grammar.after(token)
    return grammar


def sequence_of(grammar, lane, **params):
    values = SamplingParams(temperature=float(lane != "greedy"), seed=1, max_tokens=99, grammar=grammar)
    return new_sequence(GenerateRequest("r", (1,), replace(values, **params), lane=lane), Bytes(), VOCAB, 200)


def rows_for(tokens):
    """Logits that are sure of these tokens, but for a control token that only the grammar keeps out."""
    logits = np.zeros((len(tokens), VOCAB), np.float32)
    logits[range(len(tokens)), list(tokens)] = 100
    logits[:, -1] = 200
    return logits


def proposal_of(tokens):
    return Proposal(list(tokens), [sparse_row(row[:-1], None, 0.0, 1) for row in rows_for(tokens)])


@pytest.mark.parametrize(("lane", "method"), RULES)
@pytest.mark.parametrize("depth", range(1, 13))
def test_a_grammar_begins_ends_and_terminates_inside_accepted_runs(lane, method, depth):
    script = [*b"hi<42>ok", OTHER_EOS, *b"junk behind the end"]
    sequence, deltas = sequence_of(compiled(CALLS), lane), []
    while not sequence.text.finished:
        rest = script[len(sequence.tokens) - 1 :]
        proposal = cut_at_forbidden_draft(sequence, proposal_of(rest[:depth]))
        verdict = verify_proposal(sequence, rows_for(rest[: len(proposal.tokens) + 1]), proposal, method)
        delta = sequence.commit(proposal.tokens, *verdict)
        deltas.append(delta() if callable(delta) else delta)
    assert (sequence.tokens[1:], deltas[-1].finish_reason) == (script[:9], "stop")
    assert len(deltas) == -(-9 // (depth + 1))


def test_drafts_behind_a_forbidden_one_take_no_rows():
    assert bytes(cut_at_forbidden_draft(sequence_of(compiled(CALLS), "ratio"), proposal_of(b"a<x12")).tokens) == b"a<x"


@pytest.mark.parametrize(("lane", "method"), RULES)
def test_a_dead_end_fails_a_request_only_once_the_text_has_reached_it(lane, method):
    sequence = sequence_of(TokenAutomaton([{5: 1, 6: 0}, {}], VOCAB), lane)
    unlikely = rows_for([6, 6, 6])
    unlikely[0, 5] = 80
    assert verify_proposal(sequence, unlikely, proposal_of([5, 0]), method) == (0, 6)
    verdict = verify_proposal(sequence, rows_for([6, 5, 0, 0]), proposal_of([6, 5, 0]), method)
    assert sequence.commit([6, 5, 0], *verdict)().token_ids == (6, 5)
    with pytest.raises(NothingLeftError):
        sample(sequence, rows_for([0]))


@pytest.mark.parametrize(
    "spec",
    [CALLS, GrammarSpec("json_schema", "true", "[ ]{1,2}"), GrammarSpec("lark", 'start: a+\na[stop="b"]: /[ab]*/')],
    ids=["lazy", "json", "cannot roll back"],
)
def test_states_are_values_in_whatever_order_they_are_asked(spec):
    rng, states = random.Random(0), [([], compiled(spec))]
    for _ in range(300):
        tokens, state = rng.choice(states[-8:])
        assert np.array_equal(state.allowed(), behind(compiled(spec), tokens).allowed())
        allowed = np.flatnonzero(state.allowed()).tolist()
        token = rng.choice([t for t in allowed if t in set(b'ab<>1{}[]":, ')] or allowed)
        states.append(([*tokens, token], state.after(token)))


@pytest.mark.parametrize(
    ("spec", "text"),
    [
        (GrammarSpec("choice", '["</s>"]'), "</s>"),
        (GrammarSpec("choice", json.dumps(['"\U0001f600/\\', "b"])), '"\U0001f600/\\'),
        (GrammarSpec("grammar", '\ufeffroot ::= "a" more\r\nmore ::= [0-9]\r\n'), "a1"),
        (GrammarSpec("json_schema", '{"const": {"a": [1, 2]}}'), '{"a": [1, 2]}'),
        (GrammarSpec("json_schema", '{"type": "array"}', r"\n"), "[\n1,2]"),
    ],
)
def test_a_complete_text_can_only_end(spec, text):
    assert np.flatnonzero(behind(compiled(spec), text.encode()).allowed()).tolist() == [EOS, OTHER_EOS]


@pytest.mark.parametrize(
    ("kind", "source", "message"),
    [
        ("regex", "(", "unclosed"),
        ("regex", "a" * (LONGEST_SOURCE + 1), "at most"),
        ("choice", "[]", "one or more"),
        ("json_schema", "[]", "JSON object"),
        ("json_schema", "[" * 100_000, "nested"),
        ("json_schema", '{"properties": {"a": {"type": "list"}}}', "properties.a.type"),
        ("json_schema", '{"type": "integer", "minimum": 2, "maximum": 1}', "Unsatisfiable"),
        ("json_schema", '{"$ref": "#"}', "no text matches"),
        ("lark", "start: r0\n" + "".join(f'r{i}: "a" r{i + 1}\n' for i in range(10_000)), "nested too deeply"),
        ("lark", 'start: /[ab]/ x\nx: " c" x', "exceed the parser's limits"),
        ("regex", "[ab](c d){3000000}", "exceed the parser's limits|s to compile"),
        ("grammar", "root ::= missing", "missing"),
    ],
    ids=lambda value: value[:20],
)
def test_a_bad_source_is_refused_with_the_reason(kind, source, message):
    with pytest.raises(GrammarError, match=message):
        compiled(GrammarSpec(kind, source))


def test_a_grammar_that_compiles_for_ever_is_refused_and_the_next_is_served(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("dspark.sampling.grammar_trial.CPU_SECONDS", 0.05)
        with pytest.raises(GrammarError, match="make it smaller"):
            compiled(GrammarSpec("regex", "a?" * 50_000))
    assert compiled(GrammarSpec("regex", "next")).allowed()[ord("n")]


def test_a_draft_that_exceeds_the_parsers_limits_spoils_no_other_state():
    state = compiled(GrammarSpec("lark", 'start: "x" ("a" loop | "bc")\nloop: "a" loop')).after(ord("x"))
    assert behind(state, b"aaaa").allowed()[ord("a")]  # looking ahead for the end of the loop exceeds the limits
    assert behind(state, b"bc").allowed()[EOS]


@pytest.mark.parametrize(
    ("params", "text"),
    [
        ({}, "abcde"),
        ({"max_tokens": 3}, "abc"),
        ({"stop": ("cd",)}, "ab"),
        ({"bad_words": ((99, 100),)}, "abc"),
        ({"allowed_token_ids": (97, 98)}, "ab"),
        ({"logprobs": 0}, "a"),
    ],
)
def test_forced_tokens_obey_every_other_parameter(params, text):
    delta = sequence_of(compiled(GrammarSpec("regex", "abcde[0-9]")), "greedy", **params).commit([], 0, 97)
    assert (delta() if callable(delta) else delta).text == text


async def test_known_grammars_and_refusals_need_no_compiling_thread(rig):
    bridge = EngineBridge(rig.engine, "tiny", {})
    for _ in range(2):
        await bridge.compile_grammar(CALLS)
        with pytest.raises(GrammarError, match="unclosed"):
            await bridge.compile_grammar(GrammarSpec("regex", "("))
        bridge._grammar_executor.shutdown()


@pytest.mark.skipif(sys.platform == "win32", reason="needs SIGSTOP")
async def test_a_long_compilation_holds_up_no_request_with_few_tools_and_ends_with_its_request(rig):
    bridge = EngineBridge(rig.engine, "tiny", {})
    await bridge.compile_grammar(CALLS)
    [trial] = bridge._compiler._idle_trials
    frozen = trial._connection
    os.kill(frozen.pid, signal.SIGSTOP)
    os.waitpid(frozen.pid, os.WUNTRACED)
    many_tools = GrammarSpec("lark", "start: schema_0", schemas=(Schema("tools[0]", "{}"),) * 6400)
    abandoned = asyncio.create_task(bridge.compile_grammar(many_tools))
    await asyncio.to_thread(wait_until, lambda: frozen._pending)
    await bridge.compile_grammar(GrammarSpec("regex", "few"))
    assert not abandoned.done()
    abandoned.cancel()
    await asyncio.to_thread(wait_until, lambda: not frozen.is_alive)
    assert bridge._compiler.cached(many_tools) is None


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux limits the growth of memory")
def test_a_grammar_that_takes_too_much_memory_is_refused_and_the_next_is_served(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(grammar_trial, "CPU_SECONDS", 10)
        patch.setattr(grammar_trial, "_BASE_MEMORY_BYTES", 0)
        with pytest.raises(GrammarError, match="more than 32 MiB"):
            compiled(GrammarSpec("grammar", 'root ::= "%s"{100000}' % ("a" * 100_000)))
    assert compiled(GrammarSpec("regex", "after")).allowed()[ord("a")]


async def test_each_request_gets_a_matcher_of_its_own_from_another_thread(rig, monkeypatch):
    monkeypatch.setattr(guidance, "_MAX_BUILD_AHEAD_S", -1)
    threads = []
    new_matcher = guidance.new_matcher
    monkeypatch.setattr(
        guidance, "new_matcher", lambda *given: threads.append(threading.current_thread()) or new_matcher(*given)
    )
    bridge = EngineBridge(rig.engine, "tiny", {})
    for _ in range(3):
        grammar = await bridge.compile_grammar(GrammarSpec("regex", "[a-z]{4}"))
        assert rig.answer([1, 2], grammar=grammar, ignore_eos=False).finish == "stop"
    assert len(threads) == 3
    assert threading.current_thread() not in threads


async def test_forced_tokens_take_no_steps(rig):
    grammar = await EngineBridge(rig.engine, "tiny", {}).compile_grammar(GrammarSpec("regex", "name: [a-z], done"))
    reader = rig.answer([1, 2], grammar=grammar, ignore_eos=False)
    assert ([len(delta.token_ids) for delta in reader.deltas], reader.finish) == ([6, 8], "stop")
    assert (reader.last.stats.forced, reader.last.stats.target_only_steps) == (12, 1)
    rig.check_idle()


def test_a_matcher_that_was_built_ahead_goes_to_one_request(monkeypatch):
    monkeypatch.setattr(guidance, "_MIN_BUILD_AHEAD_S", 0)
    definition = compiled(GrammarSpec("regex", "ahead")).definition
    first = definition.start_request()
    built_ahead = definition._next_matcher._future.result()
    with ThreadPoolExecutor(8) as threads:
        matchers = [first.matcher, *threads.map(lambda _: definition.start_request().matcher, range(32))]
    assert built_ahead in matchers[1:]
    assert len(set(map(id, matchers))) == 33
