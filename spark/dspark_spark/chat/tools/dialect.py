"""Adapts conversations to a chat template, and supplies the tool support that the template lacks.

The template is probed with sample conversations. A model's name or architecture would not be enough, because fine-tuned
models bring their own templates.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import zip_longest
from typing import Any

from dspark_spark.chat.messages import THOUGHT, PlainMessage, joined, lines
from dspark_spark.chat.switches import Switches, find_switches
from dspark_spark.chat.tools.formats import FORMATS, GRANITE, HARMONY, HERMES, CallFormat
from dspark_spark.chat.tools.offer import Offered
from dspark_spark.chat.tools.shown import as_shown, find_hidden
from dspark_spark.chat.turn_order import RETURNED, SAMPLE_FUNCTION, Mend, needed_mends, opening_in_question
from dspark_spark.requests.tokenizer import APPENDED, ChatTokenizer, spelled

_INSTRUCTIONS = """You can call these functions:
<tools>
{tools}
</tools>
To call a function, answer in this form:
<tool_call>
{{"name": "the function's name", "arguments": {{"a parameter": "its value"}}}}
</tool_call>
"""
_GRANITE_INSTRUCTIONS = "To use the tools that are listed below, answer with "
"""The text before the call marker. Granite 3's template explains calls only if the request has no system message."""
_IN_WORDS = "If no function is needed, answer in words."
_IN_JSON = "If no function is needed, answer with JSON that fits this schema: {schema}"
_AFTER_RESULTS = "Explain the result, unless you need more."
"""The instruction after tool results. Without one, a model that was not trained on tools repeats its call forever."""


@dataclass(frozen=True, slots=True)
class ToolDialect:
    """What a chat template supports, and how conversations are rewritten for it."""

    form: CallFormat = HERMES
    lists_tools: bool = False
    """Whether the template renders the tool definitions."""
    writes_calls: bool = False
    """Whether the template renders earlier tool calls."""
    alternates: bool = False
    """Whether the template refuses two user messages in a row."""
    switches: Switches = field(default_factory=Switches)
    hidden: frozenset[str] = frozenset()
    """The JSON Schema features that the template leaves out."""
    is_foreign: bool = False
    """Whether the template has a tool call format that dspark does not know."""
    nests_results: bool = False
    """Whether results belong inside the message of their calls. Gemma 4's first template has no role `tool`."""
    special: Mapping[str, int] = field(default_factory=dict)
    """The ids of the format's special tokens, by their text."""
    mends: tuple[Mend, ...] = ()
    """The rewrites that the template needs in order to render every message in its place."""
    mends_with_tools: tuple[Mend, ...] = ()
    """The rewrites for a request with tools, for which many templates take another path."""

    @property
    def shown_tokens(self) -> dict[int, bytes]:
        """The special tokens that the parser must see."""
        return {token: text.encode() for text, token in self.special.items() if text != self.form.lead}

    def for_template(
        self, messages: list[PlainMessage], functions: Sequence[Offered], answer: Mapping[str, Any] | None = None
    ) -> tuple[list[PlainMessage], dict[str, Any]]:
        """Return the messages and variables for the template. `answer` is the schema of an answer without calls."""
        form = self.form
        mends = self.mends_with_tools if functions else self.mends
        for mend in mends:
            messages = mend(messages)
        messages = self._rewrite_earlier_calls(messages)
        if self.alternates:
            messages = joined(messages, ("user",))
        if not functions:
            return messages, {}
        text = "" if answer is None else _IN_JSON.format(schema=_json(answer))
        variables = {}
        if self.lists_tools:
            tools = [{"type": "function", "function": _function_spec(as_shown(one, self.hidden))} for one in functions]
            variables["tools"] = _defaults_as_text(tools) if form is HARMONY else tools
        else:
            listing = "\n".join(_json(_function_spec(one)) for one in functions)
            text = _INSTRUCTIONS.format(tools=listing) + (text or _IN_WORDS)
        if text and (messages[0]["role"] == "system" or opening_in_question in mends):
            messages = [{**messages[0], "content": f"{messages[0]['content']}\n\n{text}"}, *messages[1:]]
        elif text:
            messages = [{"role": "system", "content": text}, *messages]
        if form is GRANITE and messages[0]["role"] == "system":
            words = (f"\n\n{_GRANITE_INSTRUCTIONS}", self.special[form.markers[0]], " and a JSON list of your calls.")
            messages = [{**messages[0], APPENDED: words}, *messages[1:]]
        return messages, variables

    def _rewrite_earlier_calls(self, messages: list[PlainMessage]) -> list[PlainMessage]:
        """Convert the history's tool calls and results to a shape that the template renders."""
        form = self.form
        if form.thought_key is not None:
            messages = [_move_content_to_reasoning(message, form.thought_key) for message in messages]
        if form is GRANITE:
            return [_with_call_list(message, self.special[form.markers[0]]) for message in messages]
        if not self.writes_calls:
            return _calls_as_text(messages, "" if self.lists_tools else _AFTER_RESULTS)
        if self.nests_results:
            return _nested_results(messages)
        if form.short_ids:
            return [_with_short_ids(message) for message in messages]
        if form.between is None:
            return _single_calls(messages)
        return messages


def find_dialect(tokenizer: ChatTokenizer) -> ToolDialect:
    """Detect the template's tool call format, and then the message orders that it accepts."""
    dialect = _detect_tool_format(tokenizer)

    def prompt_of(functions: Sequence[Offered], sample: list[PlainMessage], mends: tuple[Mend, ...]) -> str:
        messages, variables = replace(dialect, mends=mends, mends_with_tools=mends).for_template(sample, functions)
        return rendered(tokenizer, *messages, **variables)

    plain = needed_mends(partial(prompt_of, ()))
    with_tools = needed_mends(partial(prompt_of, (Offered(SAMPLE_FUNCTION),)))
    return replace(dialect, mends=plain, mends_with_tools=with_tools)


def rendered(tokenizer: ChatTokenizer, *messages: PlainMessage, **variables: Any) -> str:
    """Render a prompt as text, or return an empty string if the template refuses the messages."""
    try:
        ids = tokenizer.encode_chat(messages, add_generation_prompt=True, add_special=False, **variables)
    except ValueError:
        return ""
    return spelled(tokenizer, ids).decode("utf-8", "replace")


def _detect_tool_format(tokenizer: ChatTokenizer) -> ToolDialect:
    """Detect the template's format. If it is unknown, fall back to Hermes's, explained in the system message."""
    prompt = partial(rendered, tokenizer)
    name = SAMPLE_FUNCTION
    user = {"role": "user", "content": "hello"}
    tools = [{"type": "function", "function": _function_spec(Offered(name))}]
    call = {"id": "a" * 9, "type": "function", "function": {"name": name, "arguments": {"x": 1}}}
    call_message = {"role": "assistant", "content": "", "tool_calls": [call]}
    result = {"role": "tool", "content": "2", "tool_call_id": call["id"], "name": name}
    listing = prompt(user, tools=tools)
    history = prompt(user, call_message, result, tools=tools)
    plain = ToolDialect(alternates=not prompt(user, user), switches=find_switches(partial(prompt, user)))
    ids = {text: token for token, text in tokenizer.special_texts.items() if text.strip()}
    for form in (*FORMATS, GRANITE):
        writes_calls = form.markers[0] in history and form.is_in(history, name)
        is_known = writes_calls or (form is GRANITE and form.markers[0] in listing)
        if name in listing and is_known and ids.keys() >= set(form.tokens):
            texts = "\0".join(form.literals)
            return replace(
                plain,
                form=form,
                lists_tools=True,
                writes_calls=writes_calls,
                nests_results=form.notation == "gemma" and f"response:{name}" not in history,
                special={text: token for text, token in ids.items() if text in texts},
                hidden=find_hidden(
                    lambda one: prompt(user, tools=[{"type": "function", "function": _function_spec(one)}])
                ),
            )
    # SmolLM3's template asks for Hermes's format, and leaves calls out of the history.
    if name in listing and '<tool_call>\n{"name"' in listing:
        return replace(plain, lists_tools=True)
    # DeepSeek-R1's lists no tools, and writes only calls of a shape that the sample does not have.
    has_own_calls = "tool_calls" in tokenizer.template_source and not HERMES.is_in(history, name)
    return replace(plain, is_foreign=name in listing or has_own_calls)


def _function_spec(function: Offered) -> dict[str, Any]:
    parameters = function.parameters or {"type": "object", "properties": {}}
    return {"name": function.name, "description": function.description, "parameters": parameters}


def _json(value: object) -> str:
    # In system and assistant messages a token in <|bars|> can count as such, and this text is not the operator's.
    return json.dumps(value, ensure_ascii=False).replace("<|", "<\\u007c")


def _calls_as_text(messages: list[PlainMessage], after_results: str) -> list[PlainMessage]:
    """Write calls and results as text. Results and the next user message merge, since roles often must alternate."""
    written: list[PlainMessage] = []
    previous = ""
    for message, following in zip_longest(messages, (message["role"] for message in messages[1:])):
        role = message["role"]
        text = message["content"]
        if role == "tool":
            role = "user"
            text = RETURNED + text
            text += f"\n{after_results}" if after_results and following not in ("tool", "user") else ""
        calls = [f"<tool_call>\n{_json(call['function'])}\n</tool_call>" for call in message.get("tool_calls", ())]
        before = written.pop()["content"] if previous == "tool" and role == "user" else ""
        written.append({"role": role, "content": lines([before, text, *calls])})
        if THOUGHT in message:
            written[-1][THOUGHT] = message[THOUGHT]
        previous = message["role"]
    return written


def _with_call_list(message: PlainMessage, marker: int) -> PlainMessage:
    if "tool_calls" not in message:
        return message
    calls = json.dumps([call["function"] for call in message["tool_calls"]], ensure_ascii=False)
    return {"role": message["role"], "content": message["content"], APPENDED: (marker, calls)}


def _move_content_to_reasoning(message: PlainMessage, key: str) -> PlainMessage:
    """Move the content of a message with tool calls into its reasoning.

    Next to calls, gpt-oss's template refuses content together with reasoning, and Gemma 4's ends the turn too early.
    """
    if "tool_calls" not in message:
        return message
    thought = lines([message.get(THOUGHT), message["content"]])
    return {"role": "assistant", "content": "", "tool_calls": message["tool_calls"]} | (
        {key: thought} if thought else {}
    )


def _defaults_as_text(value: Any) -> Any:
    """Convert the defaults of enums and unions to strings, because gpt-oss's template concatenates them to one."""
    if isinstance(value, list):
        return [_defaults_as_text(item) for item in value]
    if not isinstance(value, dict):
        return value
    is_choice = isinstance(value.get("enum") or value.get("oneOf"), list)
    if is_choice and not isinstance(value.get("default", ""), str):
        value = value | {"default": json.dumps(value["default"])}
    return {key: _defaults_as_text(item) for key, item in value.items()}


def _nested_results(messages: list[PlainMessage]) -> list[PlainMessage]:
    nested: list[PlainMessage] = []
    names: dict[str, str] = {}
    for message in messages:
        if message["role"] == "tool" and names:
            name = names.get(message["tool_call_id"], "unknown")
            nested[-1]["tool_responses"].append({"name": name, "response": message["content"]})
        else:
            names = {call["id"]: call["function"]["name"] for call in message.get("tool_calls", ())}
            nested.append(message | ({"tool_responses": []} if names else {}))
    return nested


def _single_calls(messages: list[PlainMessage]) -> list[PlainMessage]:
    """Split parallel calls into one turn each, followed by its result. The first turn keeps the content."""
    exchanges: list[list[PlainMessage]] = []
    unanswered: dict[str, list[list[PlainMessage]]] = {}
    for message in messages:
        if "tool_calls" in message:
            unanswered = {}
            for index, call in enumerate(message["tool_calls"]):
                call_message = {"role": "assistant", "content": ""} if index else message
                exchanges.append([call_message | {"tool_calls": [call]}])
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
