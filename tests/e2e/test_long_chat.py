"""A terminal chat of 60 turns with a real model, in a context of 1,024 tokens. `pytest -s` prints its figures."""

from itertools import pairwise

import pytest
from typer.testing import CliRunner

from dspark.app.chat import saved
from dspark.app.chat.client import ChatClient
from dspark.app.cli import app
from tests.e2e.served_model import serving

pytestmark = pytest.mark.system

COUNTRIES = ("France", "Japan", "Egypt", "Peru", "Canada", "India", "Kenya", "Norway", "Spain", "China")
TOPICS = ("capital", "food", "weather", "language", "history", "music")
QUESTIONS = [f"Tell me about the {topic} of {country}." for country in COUNTRIES for topic in TOPICS]


@pytest.mark.expensive
@pytest.mark.parametrize("max_tokens", [6, pytest.param(50, marks=pytest.mark.slow)])
def test_sixty_turns_in_a_small_context_come_mostly_from_the_prefix_cache(monkeypatch, tmp_path, max_tokens):
    usages = []
    stream = ChatClient.stream

    def record_usage(client, fields):
        for event in stream(client, fields):
            if event.get("usage"):
                usages.append(event["usage"])
            yield event

    monkeypatch.setattr(ChatClient, "stream", record_usage)
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    with serving("--max-context=1024", "--slots=1", "--threads=1", "--num-speculative-tokens=0") as served:
        words = ["chat", "--url", served.url, "--temperature=0", f"--max-tokens={max_tokens}"]
        result = CliRunner().invoke(app, words, "\n".join([*QUESTIONS, "/save long"]), catch_exceptions=False)

    assert result.exit_code == 0, result.stderr
    assert "cut off" not in result.stderr
    assert [turn.question.text for turn in saved.load("long").record.history.turns] == QUESTIONS
    prompt_lengths = [usage["prompt_tokens"] for usage in usages]
    drop_count = sum(later < earlier for earlier, later in pairwise(prompt_lengths))
    cached_tokens = sum(usage["prompt_tokens_details"]["cached_tokens"] for usage in usages)
    cached_share = cached_tokens / sum(prompt_lengths)
    print(
        f"\n60 turns of up to {max_tokens} tokens: {drop_count} drops, {len(usages) - 60} continued answers, "
        f"{cached_tokens} of {sum(prompt_lengths)} prompt tokens cached ({cached_share:.1%})"
    )
    assert result.stderr.count("The context is full") == drop_count > 0
    assert cached_share > 0.8
