"""The limits of a grammar grow with its tools, until the parser cannot number their words."""

import os
import signal

import pytest

from dspark.sampling import grammar_trial
from dspark.sampling.schemas.source import Schema

TOOL = Schema("tools[0]", "{}")


@pytest.mark.parametrize(("notation", "expected_s"), [("json", [2, 12, 64]), ("gemma", [6, 36, 64])])
def test_no_number_of_tools_holds_the_compiler_for_much_more_than_a_minute(notation, expected_s):
    tool = Schema("tools[0]", "{}", notation=notation)
    assert [grammar_trial.allowed_cpu_seconds([tool] * count) for count in (1, 1000, 30_000)] == expected_s


@pytest.mark.expensive
@pytest.mark.system
def test_too_many_rules_are_refused_with_the_remedy(monkeypatch):
    monkeypatch.setattr(grammar_trial, "CPU_SECONDS", 60)
    monkeypatch.setattr(grammar_trial, "_BASE_MEMORY_BYTES", 2**31)
    names = [f"r{number}" for number in range(34_000)]
    source = "\n".join([f"start: {' | '.join(names)}", *(f'{name}: "{name}" | "a" {name}' for name in names)])
    trial = grammar_trial.GrammarTrial(
        grammar_trial.GuidanceVocabulary([*(bytes([n]) for n in range(256)), b"\xffe"], 256)
    )
    with pytest.raises(ValueError, match=r"more than 65,000 rules and words.*make it smaller"):
        trial.translate_grammar("lark", source, [TOOL])


def test_a_frozen_compiler_costs_one_request(monkeypatch):
    trial = grammar_trial.GrammarTrial(
        grammar_trial.GuidanceVocabulary([*(bytes([n]) for n in range(256)), b"\xffe"], 256)
    )
    expected = trial.translate_grammar("regex", "a+", [])
    os.kill(trial._connection.pid, signal.SIGSTOP)
    os.waitpid(trial._connection.pid, os.WUNTRACED)  # until all its threads have stopped, one of them may still answer
    with monkeypatch.context() as patch:
        patch.setattr(grammar_trial, "CPU_SECONDS", 0.01)
        patch.setattr(grammar_trial.progress, "read_deadline_s", lambda: 0.1)
        with pytest.raises(RuntimeError, match="the process that compiles grammars"):
            trial.translate_grammar("regex", "a+", [])
    assert trial.translate_grammar("regex", "a+", []) == expected
