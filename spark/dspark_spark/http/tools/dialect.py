"""What the model's chat template knows about tools, and what the endpoint writes in its stead.

The template is tried on a sample conversation, because neither a model's name nor its architecture tells: fine-tuned
models bring other templates.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import zip_longest
from typing import Any

from dspark_spark.http.messages import THOUGHT, PlainMessage, joined, lines
from dspark_spark.http.tokenizer import ChatTokenizer, spelled
from dspark_spark.http.tools.formats import FORMATS, HERMES, CallFormat
from dspark_spark.http.tools.offer import Offered

_INSTRUCTIONS = """You can call these functions:
<tools>
{tools}
</tools>
To call a function, answer in this form:
<tool_call>
{{"name": "the function's name", "arguments": {{"a parameter": "its value"}}}}
</tool_call>
"""
_IN_WORDS = "If no function is needed, answer in words."
_IN_JSON = "If no function is needed, answer with JSON that fits this schema: {schema}"
_BEHIND_RESULTS = "Explain the result, unless you need more."
"""Without a word of what to do next, a model that never learned tools makes the same call again, turn after turn."""


@dataclass(frozen=True, slots=True)
class ToolDialect:
    """lists_tools, writes_calls, takes_system: what the template does. special: the format's special tokens.

    alternates: the template refuses two messages of the user in a row.
    """

    form: CallFormat = HERMES
    lists_tools: bool = False
    writes_calls: bool = False
    takes_system: bool = True
    alternates: bool = False
    special: Mapping[str, int] = field(default_factory=dict)

    @property
    def shown_tokens(self) -> dict[int, bytes]:
        """The special tokens that the parser must see."""
        return {token: text.encode() for text, token in self.special.items() if text != self.form.lead}

    def for_template(
        self, messages: list[PlainMessage], functions: Sequence[Offered], answer: Mapping[str, Any] | None = None
    ) -> tuple[list[PlainMessage], dict[str, Any]]:
        """The messages and the variables that the template gets. answer: the schema of an answer without calls."""
        if not self.writes_calls:
            messages = _calls_as_text(messages, "" if self.lists_tools else _BEHIND_RESULTS)
        elif self.form.short_ids:
            messages = [_with_short_ids(message) for message in messages]
        elif self.form.between is None:
            messages = _single_calls(messages)
        if self.alternates:
            messages = joined(messages, ("user",))
        if not functions:
            return messages, {}
        text, variables = "" if answer is None else _IN_JSON.format(schema=_json(answer)), {}
        if self.lists_tools:
            variables["tools"] = [{"type": "function", "function": _listed(one)} for one in functions]
        else:
            text = _INSTRUCTIONS.format(tools="\n".join(_json(_listed(one)) for one in functions)) + (text or _IN_WORDS)
        first, *rest = messages
        if not text:
            return messages, variables
        if first["role"] == "system" or not self.takes_system:
            return [{**first, "content": f"{first['content']}\n\n{text}"}, *rest], variables
        return [{"role": "system", "content": text}, *messages], variables


def find_dialect(tokenizer: ChatTokenizer) -> ToolDialect:
    """The template's own format if it is a known one; else Hermes's, explained in the system message."""

    def rendered(*messages: PlainMessage, **variables: Any) -> str:
        try:
            ids = tokenizer.encode_chat(messages, add_generation_prompt=True, add_special=False, **variables)
        except ValueError:
            return ""
        return spelled(tokenizer, ids).decode("utf-8", "replace")

    name, user = "sample_function", {"role": "user", "content": "hello"}
    tools = [{"type": "function", "function": _listed(Offered(name))}]
    call = {"id": "a" * 9, "type": "function", "function": {"name": name, "arguments": {"x": 1}}}
    result = {"role": "tool", "content": "2", "tool_call_id": call["id"], "name": name}
    listing = rendered(user, tools=tools)
    history = rendered(user, {"role": "assistant", "content": "", "tool_calls": [call]}, result, tools=tools)
    alternates = not rendered(user, user)
    for form in FORMATS:
        if name in listing and name in form.first_head.findall(history):
            texts = {*form.literals, form.lead}
            special = {text: token for token, text in tokenizer.special_texts.items() if text in texts}
            return ToolDialect(form, lists_tools=True, writes_calls=True, alternates=alternates, special=special)
    # SmolLM3's template asks for Hermes's format, and leaves calls out of the history.
    lists_tools = name in listing and '<tool_call>\n{"name"' in listing
    takes_system = name in rendered({"role": "system", "content": name}, user)
    return ToolDialect(lists_tools=lists_tools, takes_system=takes_system, alternates=alternates)


def _listed(function: Offered) -> dict[str, Any]:
    parameters = function.parameters or {"type": "object", "properties": {}}
    return {"name": function.name, "description": function.description, "parameters": parameters}


def _json(value: object) -> str:
    # In system and assistant messages a token in <|bars|> can count as such, and this text is not the operator's.
    return json.dumps(value, ensure_ascii=False).replace("<|", "<\\u007c")


def _calls_as_text(messages: list[PlainMessage], behind_results: str) -> list[PlainMessage]:
    """Results, and a user's words behind them, become one user turn: many templates want roles to alternate."""
    written: list[PlainMessage] = []
    previous = ""
    for message, following in zip_longest(messages, (message["role"] for message in messages[1:])):
        role, text = message["role"], message["content"]
        if role == "tool":
            # In words: a small model that sees a result in tags answers in tags.
            role, text = "user", f"The function returned: {text}"
            text += f"\n{behind_results}" if behind_results and following not in ("tool", "user") else ""
        calls = [f"<tool_call>\n{_json(call['function'])}\n</tool_call>" for call in message.get("tool_calls", ())]
        before = written.pop()["content"] if previous == "tool" and role == "user" else ""
        written.append({"role": role, "content": lines([before, text, *calls])})
        written[-1] |= {THOUGHT: message[THOUGHT]} if THOUGHT in message else {}
        previous = message["role"]
    return written


def _single_calls(messages: list[PlainMessage]) -> list[PlainMessage]:
    """For a template that takes one call in a turn: each call is followed by its result, and the first has the text."""
    exchanges: list[list[PlainMessage]] = []
    unanswered: dict[str, list[list[PlainMessage]]] = {}
    for message in messages:
        if "tool_calls" in message:
            unanswered = {}
            for index, call in enumerate(message["tool_calls"]):
                said = {"role": "assistant", "content": ""} if index else message
                exchanges.append([said | {"tool_calls": [call]}])
                unanswered.setdefault(call["id"], []).append(exchanges[-1])
        elif message["role"] == "tool" and (waiting := unanswered.get(message["tool_call_id"])):
            waiting.pop(0).append(message)
        else:
            exchanges.append([message])
    return [message for exchange in exchanges for message in exchange]


def _with_short_ids(message: PlainMessage) -> PlainMessage:
    def short(call_id: str) -> str:
        return hashlib.sha256(call_id.encode()).hexdigest()[:9]

    if "tool_calls" in message:
        return {**message, "tool_calls": [{**call, "id": short(call["id"])} for call in message["tool_calls"]]}
    if "tool_call_id" in message:
        return {**message, "tool_call_id": short(message["tool_call_id"])}
    return message
