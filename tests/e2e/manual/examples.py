"""Checks of examples, which run on today's manual and on that of the latest release."""

import json
import re
import runpy
import shlex
import subprocess

import pytest

from dspark import LLM
from dspark.startup import speculative
from tests.e2e.manual.runs import a_gguf_with_an_encoder
from tests.e2e.manual.terminal import value_of
from tests.support.processes import ROOT


def list_python_examples(guide):
    return re.findall(r"```python\n(.*?)```", guide, re.S)


def check_command_parses(command, dspark):
    """Check a command's shell syntax, and its target of make or its options for the command tree `dspark`."""
    assert subprocess.run(["sh", "-nc", command]).returncode == 0
    program, *words = shlex.split(command.removeprefix(".venv/bin/").partition(" > ")[0].removesuffix(" &"))
    if program == "make":
        assert re.search(f"^{words[0]}:", (ROOT / "Makefile").read_text(), re.M)
    if program == "dspark":
        parser = dspark
        while hasattr(parser, "commands"):
            parser = parser.commands[words.pop(0)]
        parser.make_context(command, words)
        config = json.loads(value_of(command, "--speculative-config", "{}"))
        assert config.keys() <= speculative.SpeculativeConfig.model_fields.keys()


def check_python_guide(guide, pair, worker, monkeypatch):
    """Run all examples of the guide to the Python API as one script, on a tiny model."""

    def tiny_llm(model, **options):
        drafts = {"drafter": pair.drafter, "fixed_depth": True, "draft_deadline_ms": 60_000}
        return LLM(pair.target, threads=1, **drafts, **options)

    monkeypatch.setattr("dspark.LLM", tiny_llm)
    script = pair.target.parent / "guide.py"
    script.write_text("\n".join(list_python_examples(guide)).replace("tcp://10.0.0.7:7777", worker.endpoint))
    names = runpy.run_path(str(script))
    assert len(names["reviews"]) == 2
    assert names["good"].outputs
    assert names["remaining"] == []
    assert "context" in names["too_long"].error
    assert names["drafted_remotely"].speculation["from_workers"]["verified"] > 0
    with pytest.raises(RuntimeError, match="closed"):
        names["llm"].generate("a")


def check_image_examples(guide, terminal):
    """Run both examples of the guide to images, with a tiny model and a tiny encoder."""
    a_gguf_with_an_encoder(terminal)
    terminal.start("dspark serve model.gguf", "--threads 1 --port 8000").wait_for("^(ready): ")
    over_http, in_process = list_python_examples(guide)
    for example, usage in ((over_http, "completion.usage.prompt_tokens"), (in_process, "len(result.prompt_token_ids)")):
        terminal.write("example.py", f"{example}print('prompt tokens:', {usage})")
        assert re.search(r"prompt tokens: [1-9]", terminal.run("python example.py"))
