"""Lines of progress fit a terminal, and reach a pipe unchanged."""

import sys

import pytest

from dspark.app import console

LINE = "loading the target 'HuggingFaceTB/SmolLM2-360M-Instruct' (packed, cpu, 2 threads, --quantization int8)"


@pytest.mark.parametrize(("terminal", "columns", "lines"), [(True, 80, 2), (True, 140, 1), (False, 80, 1)])
def test_a_line_breaks_between_words_and_only_in_a_terminal(capsys, monkeypatch, terminal, columns, lines):
    monkeypatch.setenv("COLUMNS", str(columns))
    monkeypatch.setattr(sys.stdout, "isatty", lambda: terminal)
    console.say(LINE)
    shown = capsys.readouterr().out
    assert (shown.split(), len(shown.splitlines())) == (LINE.split(), lines)
