"""Each template of a folder writes a thought and calls. The endpoint must allow and parse them, or warn at its start.

    DSPARK_TEST_TEMPLATES=llama.cpp/models/templates pytest -m slow -s tests/spark/chat/test_published_templates.py

Templates come without their vocabularies. So one is made of the marks that they write, and each is judged twice: with
tags such as `<tool_call>` as special tokens, and as ordinary ones.
"""

import os
import re
from collections import Counter
from functools import partial
from pathlib import Path

import pytest

from dspark.models.text.tokenizer import ChatTokenizer
from dspark.sampling.guidance import GrammarCompiler
from dspark_spark.chat.format_detection import detect_chat_format
from dspark_spark.chat.messages import plain_call
from dspark_spark.chat.tools.template_adapter import rendered
from dspark_spark.http import EndpointSettings
from dspark_spark.requests.tokenizer import spelled
from tests.models.conversations import tokenizer_with_control_tokens
from tests.spark.chat import families
from tests.spark.chat.scripted import Model, from_chat
from tests.spark.http.conftest import running_endpoint

FOLDER = os.environ.get("DSPARK_TEST_TEMPLATES")
CONTROL = r"<[|\uff5c][^<>\s]+>|<[^<>\s]+\|>|\[/?[A-Z_]{4,}\]"
TAGS = ("<think>", "</think>", "<tool_call>", "</tool_call>", *families.IN_TAGS)
ENDS = ("</s>", "<|call|>", "<|return|>", "<|tool_response>", "<|eot|>", "<|eot_id|>", "<|im_end|>")
QUESTION, THOUGHT, WORDS = "What is there?", "Let me look.", "Nothing much."
PROPERTIES = {
    "path": {"type": "string"},
    "depth": {"type": "integer"},
    "hidden": {"type": "boolean"},
    "skip": {"type": "array", "items": {"type": "string"}},
    "order": {"type": "object", "properties": {"by": {"type": "string"}}},
}
PARAMETERS = {"type": "object", "properties": {key: one | {"description": key} for key, one in PROPERTIES.items()}}
TOOLS = [{"type": "function", "function": {"name": "list_files", "description": "Lists.", "parameters": PARAMETERS}}]
CALL = ("list_files", {"path": 'a "é"\nb', "depth": 2, "hidden": True, "skip": ["x", "y"], "order": {"by": "size"}})
ASKED = {"messages": [{"role": "user", "content": QUESTION}], "chat_template_kwargs": {"enable_thinking": True}}


class Judge:
    def __init__(self, sources, special):
        self.special, inner = special, tokenizer_with_control_tokens()
        inner.add_special_tokens(sorted({*families.SPECIAL, *ENDS, *re.findall(CONTROL, " ".join(sources))}))
        (inner.add_special_tokens if special else inner.add_tokens)(list(TAGS))
        named = {"bos_token": "<s>", "eos_token": "</s>"}
        self.tokenizer = partial(ChatTokenizer, inner, special_tokens=named, eos_ids=[*map(inner.token_to_id, ENDS)])
        self.compiler = GrammarCompiler(self.tokenizer(""), inner.get_vocab_size())

    def verdict(self, source):
        """Return the verdict on a template, with its format, warning or fault."""
        tokenizer = self.tokenizer(source)
        chat_format = detect_chat_format(tokenizer, None, "{}", -1)
        if chat_format.warnings:
            return "warned of", "; ".join(re.split(r" that |\(", one)[0][18:] for one in chat_format.warnings)
        call_format = chat_format.adapter.call_format
        if self.special and not chat_format.adapter.lists_tools:
            return "parsed", ""  # the server's own explanation spells the tags, and the other judge has that case
        answers = [("", [CALL], "auto"), ("", [CALL], "required"), (WORDS, [], "auto"), (WORDS, [], "none")]
        answers += (
            [("", [CALL, ("list_files", {})], "auto")]
            if call_format.between and chat_format.adapter.writes_calls
            else []
        )
        with running_endpoint(EndpointSettings(), None, tokenizer, self.compiler) as endpoint:
            model = Model(endpoint)
            for words, calls, choice in answers:
                text = own_text(tokenizer, words, calls, call_format.name)
                model.says(text)
                thought, *parsed = from_chat(model, True, tools=TOOLS, tool_choice=choice, **ASKED)
                if (thought.strip(), parsed[0].strip(), parsed[1]) != (
                    THOUGHT if THOUGHT in text else "",
                    words,
                    calls,
                ):
                    return "wrong", f"{text!r} is read as {(thought, *parsed)}"
                if choice != "none" and not model.allows(text):
                    return "wrong", f"{text!r} is masked under {choice!r}"
        return (
            "parsed",
            call_format.name
            if chat_format.adapter.writes_calls
            else f"{call_format.name} (the template writes no calls)",
        )


def own_text(tokenizer, words, calls, call_format):
    """What the template writes for such an answer behind its own prompt, up to the end of the turn."""

    def behind_question(*said):
        asked = {"add_generation_prompt": not said, "enable_thinking": True} | ({"tools": TOOLS} if calls else {})
        try:
            ids = tokenizer.encode_chat([*ASKED["messages"], *said], **asked)
        except ValueError:  # it takes no tools
            asked.pop("tools")
            ids = tokenizer.encode_chat([*ASKED["messages"], *said], **asked)
        return spelled(tokenizer, ids).decode().rpartition(QUESTION)[2]

    said = {"role": "assistant", "content": words, "reasoning_content": THOUGHT, "thinking": THOUGHT}
    made = [plain_call(f"{number}" * 9, *call) for number, call in enumerate(calls)]
    prompt, whole = behind_question(), behind_question(said | ({"tool_calls": made} if made else {}))
    if calls and calls[0][0] not in whole:
        # It leaves calls out, and the model writes them as the prompt explains.
        listed = families.written("granite", calls=calls).removesuffix("</s>")
        hermes = f"<tool_call>\n{listed.partition('[')[2][:-1]}\n</tool_call>"
        text = own_text(tokenizer, WORDS, [], call_format)
        return text.replace(WORDS, listed if call_format == "granite" else hermes)
    before, opens, _ = prompt.partition("<think>")
    assert whole.startswith(before), (prompt, whole)
    text = whole.removeprefix(prompt if whole.startswith(prompt) else before)
    if opens and THOUGHT not in text:
        text = f"{THOUGHT}\n</think>\n\n{text.removeprefix('</think>')}"  # it keeps no thought of an earlier answer
    usual = rendered(tokenizer, *ASKED["messages"], said | {"content": WORDS}, *ASKED["messages"])
    ends = list(ENDS)
    if call_format not in ("harmony", "muse"):
        ends += re.findall(r"^\s*(<[^<>]+>)", usual.partition(WORDS)[2])
    return re.split("|".join(map(re.escape, ends)), text)[0] + "</s>"


def table(sources):
    judges = [Judge(sources.values(), special) for special in (False, True)]
    # Of two verdicts the worse one, which is the later one in the alphabet.
    return {name: max(judge.verdict(source) for judge in judges) for name, source in sources.items()}


@pytest.mark.slow
@pytest.mark.skipif(FOLDER is None, reason="DSPARK_TEST_TEMPLATES names no folder of templates")
def test_no_published_template_is_misread_in_silence():
    verdicts = table({file.stem: file.read_text("utf-8") for file in sorted(Path(FOLDER).glob("*.jinja"))})
    for name, (verdict, detail) in sorted(verdicts.items(), key=lambda row: row[1][0]):
        print(f"{verdict:10} {name:52} {detail}")
    counts = Counter(verdict for verdict, _ in verdicts.values())
    print(", ".join(f"{counts[verdict]} {verdict}" for verdict in ("parsed", "warned of", "wrong")))
    assert counts["parsed"]
    assert not counts["wrong"]


def test_the_judge_tells_the_three_apart():
    glm = families.TEMPLATES["glm"]
    sources = {
        "known": glm,
        "other calls": glm.replace("tool_call>", "call>"),
        "other thoughts": glm.replace("think>", "ponder>"),
        "calls without a list": glm.replace("{{ tools | tojson }}", ""),
        "refuses": "{{ raise_exception('give a voice') }}",
        "other values": glm.replace("arg_value>", "value>"),
        "commas between calls": glm.replace("</tool_call>", "</tool_call>{{ ',' * (not loop.last) }}"),
    }
    judge = Judge(sources.values(), False)
    assert [judge.verdict(source)[0] for source in sources.values()] == ["parsed", *["warned of"] * 5, "wrong"]
