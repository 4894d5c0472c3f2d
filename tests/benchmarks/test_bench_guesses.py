"""The benchmark of n-gram guesses runs, and its arms draft the same tokens."""

import json
from argparse import Namespace

import pytest

from dspark.targets.source import open_target
from tests.benchmarks import bench_guesses

TARGET = "HuggingFaceTB/SmolLM2-360M-Instruct"


@pytest.mark.slow
def test_guesses_change_no_draft(tmp_path, capsys):
    tokenizer = open_target(TARGET).tokenizer()
    prompt = tokenizer.encode_chat([{"role": "user", "content": "What is the capital of France?"}])
    answer = tokenizer.encode("The capital of France is Paris, which is one of the largest cities in Europe.")
    answers_file = tmp_path / "answers.json"
    answers_file.write_text(json.dumps({"English": [[prompt, answer]]}))

    bench_guesses.measure(Namespace(target=TARGET, answers=answers_file, quantization="int5", threads=1))

    _, with_lookup, with_ngrams, _ = (line.split() for line in capsys.readouterr().out.splitlines())
    rounds_length_and_drafts = slice(2, 5)
    assert with_ngrams[rounds_length_and_drafts] == with_lookup[rounds_length_and_drafts]
