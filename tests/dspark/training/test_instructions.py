"""The default scripts: their kinds, and that no prompt of a benchmark is among them."""

import re
from random import Random

import pytest
from typer.testing import CliRunner

from dspark.app.cli import app
from dspark.app.serving import standalone
from dspark.training import run
from dspark.training.held_out import PROMPT_SETS
from dspark.training.instructions import OPEN_FORM_SUFFIX, SEEDS, ModelWritten, filled
from dspark.training.near_copies import NearCopies
from dspark.training.scripts import whole_sentences
from dspark.training.topics import nouns

pytestmark = pytest.mark.system

BENCHMARKS = [prompt for prompts in PROMPT_SETS.values() for prompt in prompts]
ANSWER = "Something rather lengthy was written. ```c\nint f() { return {text}; }\n``` The end."


def requests_of(number):
    script, requests = ModelWritten().script(number, Random(number)), []
    try:
        while True:
            requests.append(script.send((" zzz?" if requests[-1].finish_instruction else ANSWER) if requests else None))
    except StopIteration:
        return requests


def test_every_seed_can_be_filled():
    forms = [form for forms in SEEDS.values() for form in forms]
    assert [form for form in forms if set("{}") & set(filled(form, Random(1), "text"))] == []
    assert [form for form in forms if form.endswith(" " + OPEN_FORM_SUFFIX)] == []  # a token begins with its space


def test_scripts_have_every_kind_and_are_reproducible():
    scripts = [requests_of(number) for number in range(300)]
    assert scripts == [requests_of(number) for number in range(300)]
    answered = [request.messages for script in scripts for request in script if not request.finish_instruction]
    last = [messages[-1]["content"] for messages in answered]
    assert sum(ANSWER in text for text in last) > 10
    assert sum("```c\nint f() { return {text}; }\n```" in text and "The end" not in text for text in last) > 5
    assert sum(text.endswith(" zzz?") for text in last) > 80
    assert sum({"role": "assistant", "content": ANSWER} in messages for messages in answered) > 40
    assert len({script[0].messages[-1]["content"] for script in scripts}) > 220


def test_no_seed_has_the_subject_of_a_benchmark():
    near = NearCopies(BENCHMARKS)
    about = [f"Explain {subject}." for subject in SEEDS["subject"]] + [f"How do I {goal}?" for goal in SEEDS["goal"]]
    assert [text for text in about if text in near] == []


@pytest.mark.parametrize(
    ("text", "is_near"),
    [
        ("What is a black hole?", True),
        ("why do LEAVES change color in the fall", True),
        ("Write a Python function that computes Fibonacci numbers.", True),
        ("I am writing a long report on kitchen appliances for school. How do refrigerators keep food cold?", True),
        ("Write a Python function that sorts a list of names.", False),
        (PROMPT_SETS["edit"][0].partition("\n")[0] + "\n\n" + ANSWER, True),
        ("Why is the sea salty?", False),
        ("", False),
    ],
)
def test_near_copies(text, is_near):
    assert (text in NearCopies(BENCHMARKS)) == is_near


def test_the_command_keeps_every_benchmark_out(monkeypatch):
    given = []
    monkeypatch.setattr(standalone, "prepare_options", lambda *_, **__: None)
    monkeypatch.setattr(run, "train", given.append)
    assert CliRunner().invoke(app, ["train", "--output", "nowhere"]).exit_code == 0
    near = NearCopies(given[0].excluded)
    assert [prompt for prompt in BENCHMARKS if prompt not in near] == []


@pytest.mark.parametrize(
    ("cut", "whole"), [("One. Two! Thr", "One. Two!"), ("a\nb\n3. c", "a\nb"), ("no end", "no end"), ("\nx", "\nx")]
)
def test_a_cut_text_ends_with_a_whole_sentence(cut, whole):
    assert whole_sentences(cut) == whole


def test_topics_are_the_nouns_of_a_vocabulary():
    singular = ["snail", "fox", "city", "walk", "walked", "stop", "stopping", "bake", "baking", "glas", "mean"]
    words = [*singular, "snails", "foxes", "cities", "erosion", "walks", "stops", "bakes", "glass", "perhaps", "lion"]
    pieces = [f" {word}" for word in words] + ["means", " Means", " 1990s", "", "\ufffd"]
    assert nouns(pieces) == ["cities", "erosion", "foxes", "snails"]


def test_topics_take_the_place_of_most_subjects():
    scripts = ModelWritten([f"topic{number}" for number in range(4000)])
    asked = [next(scripts.script(number, Random(number))).messages[-1]["content"] for number in range(400)]
    assert len({topic for text in asked for topic in re.findall(r"topic\d+", text)}) > 140
