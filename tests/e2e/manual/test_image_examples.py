"""The Python examples of the guide to images, with a tiny model and a tiny encoder."""

import re

import pytest

from tests.e2e.manual.runs import a_gguf_with_an_encoder
from tests.support.processes import ROOT

pytestmark = pytest.mark.slow


def test_the_python_examples_print_answers(terminal):
    a_gguf_with_an_encoder(terminal)
    terminal.start("dspark serve model.gguf", "--threads 1 --port 8000").wait_for("^(ready): ")
    guide = (ROOT / "docs" / "guides" / "images.md").read_text("utf-8")
    over_http, in_process = re.findall(r"```python\n(.*?)```", guide, re.S)
    for example, usage in ((over_http, "completion.usage.prompt_tokens"), (in_process, "len(result.prompt_token_ids)")):
        terminal.write("example.py", f"{example}print('prompt tokens:', {usage})")
        assert re.search(r"prompt tokens: [1-9]", terminal.run("python example.py"))
