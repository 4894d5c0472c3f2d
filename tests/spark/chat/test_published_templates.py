"""Each template of a folder writes a thought and calls. The endpoint must allow and parse them, or warn at its start.

    DSPARK_TEST_TEMPLATES=llama.cpp/models/templates pytest -m slow -s tests/spark/chat/test_published_templates.py

Templates come without their vocabularies. So one is made of the marks that they write, and each is judged twice: with
tags such as `<tool_call>` as special tokens, and as ordinary ones.
"""

import os
from collections import Counter
from pathlib import Path

import pytest

from tests.spark.chat import families
from tests.spark.chat.round_trip import Judge

FOLDER = os.environ.get("DSPARK_TEST_TEMPLATES")
NO_CHAT_MODELS = ("-tts", "-ASR", "translate")
"""Parts of the names of templates for speech and translation."""
MIN_PASSED_SHARE = 73 / 76
PASSED = ("parsed", "parsed, no calls")


def table(sources):
    judges = [Judge(sources.values(), special) for special in (False, True)]
    # Of two verdicts the worse one, which is the later one in the alphabet.
    return {name: max(judge.verdict(source) for judge in judges) for name, source in sources.items()}


@pytest.mark.slow
@pytest.mark.skipif(FOLDER is None, reason="DSPARK_TEST_TEMPLATES names no folder of templates")
def test_no_published_template_is_misread_in_silence():
    files = [
        file for file in sorted(Path(FOLDER).glob("*.jinja")) if not any(one in file.stem for one in NO_CHAT_MODELS)
    ]
    verdicts = table({file.stem: file.read_text("utf-8") for file in files})
    for name, (verdict, detail) in sorted(verdicts.items(), key=lambda row: row[1][0]):
        print(f"{verdict:16} {name:52} {detail}")
    counts = Counter(verdict for verdict, _ in verdicts.values())
    print("; ".join(f"{counts[one]} {one}" for one in (*PASSED, "partly", "unjudged", "warned of", "wrong")))
    assert sum(counts[verdict] for verdict in PASSED) >= MIN_PASSED_SHARE * len(files) > 0
    assert not counts["wrong"]


def test_the_judge_tells_its_verdicts_apart():
    glm = families.TEMPLATES["glm"]
    qwen = families.TEMPLATES["qwen3_coder"].replace("{{ v }}", "{{ v if v is string else v | tojson }}")
    sources = {
        "known": glm,
        "no calls": "{% for m in messages %}{{ m.content }}</s>{% endfor %}",
        "prints None": glm.replace("{{ m.content }}", "{{ m.content }}{{ 'None' if m.tool_calls }}"),
        "upper case": glm.replace("{{ k }}", "{{ k | upper }}"),
        "refuses": "{{ raise_exception('give a voice') }}",
        "commas between calls": qwen.replace("</tool_call>", "</tool_call>{{ ',' * (not loop.last) }}"),
    }
    judge = Judge(sources.values(), False)
    expected = [*PASSED, "unjudged", "warned of", "warned of", "wrong"]
    assert [judge.verdict(source)[0] for source in sources.values()] == expected
