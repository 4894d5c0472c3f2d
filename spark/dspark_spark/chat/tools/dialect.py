"""What the model's chat template knows about tools, and what the endpoint writes in its stead.

The template is tried on a sample conversation, because neither a model's name nor its architecture tells: fine-tuned
models bring other templates.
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
"""Followed by the marker. Granite 3's template explains calls only where the request has no system message."""
_IN_WORDS = "If no function is needed, answer in words."
_IN_JSON = "If no function is needed, answer with JSON that fits this schema: {schema}"
_BEHIND_RESULTS = "Explain the result, unless you need more."
"""Without a word of what to do next, a model that never learned tools makes the same call again, turn after turn."""


@dataclass(frozen=True, slots=True)
class ToolDialect:
    """lists_tools, writes_calls: what the template does. special: the format's special tokens.

    alternates: the template refuses two messages of the user in a row. switches: of its thinking.
    hidden: what it leaves out of a schema. is_foreign: it has a format of calls that is none of ours.
    nests_results: it knows no role `tool`, and wants results within the message of their calls, as Gemma 4's first did.
    mends: what it takes for the template to show every message in its place. mends_with_tools: the same where tools
    are offered, for which many templates take another path.
    """

    form: CallFormat = HERMES
    lists_tools: bool = False
    writes_calls: bool = False
    alternates: bool = False
    switches: Switches = field(default_factory=Switches)
    hidden: frozenset[str] = frozenset()
    is_foreign: bool = False
    nests_results: bool = False
    special: Mapping[str, int] = field(default_factory=dict)
    mends: tuple[Mend, ...] = ()
    mends_with_tools: tuple[Mend, ...] = ()

    @property
    def shown_tokens(self) -> dict[int, bytes]:
        """The special tokens that the parser must see."""
        return {token: text.encode() for text, token in self.special.items() if text != self.form.lead}

    def for_template(
        self, messages: list[PlainMessage], functions: Sequence[Offered], answer: Mapping[str, Any] | None = None
    ) -> tuple[list[PlainMessage], dict[str, Any]]:
        """The messages and the variables that the template gets. answer: the schema of an answer without calls."""
        form = self.form
        mends = self.mends_with_tools if functions else self.mends
        for mend in mends:
            messages = mend(messages)
        if form.thought_key is not None:
            messages = [_words_in_thought(message, form.thought_key) for message in messages]
        if form is GRANITE:
            messages = [_with_call_list(message, self.special[form.markers[0]]) for message in messages]
        elif not self.writes_calls:
            messages = _calls_as_text(messages, "" if self.lists_tools else _BEHIND_RESULTS)
        elif self.nests_results:
            messages = _nested_results(messages)
        elif form.short_ids:
            messages = [_with_short_ids(message) for message in messages]
        elif form.between is None:
            messages = _single_calls(messages)
        if self.alternates:
            messages = joined(messages, ("user",))
        if not functions:
            return messages, {}
        text = "" if answer is None else _IN_JSON.format(schema=_json(answer))
        variables = {}
        if self.lists_tools:
            tools = [{"type": "function", "function": _listed(as_shown(one, self.hidden))} for one in functions]
            variables["tools"] = _defaults_as_text(tools) if form is HARMONY else tools
        else:
            text = _INSTRUCTIONS.format(tools="\n".join(_json(_listed(one)) for one in functions)) + (text or _IN_WORDS)
        if text and (messages[0]["role"] == "system" or opening_in_question in mends):
            messages = [{**messages[0], "content": f"{messages[0]['content']}\n\n{text}"}, *messages[1:]]
        elif text:
            messages = [{"role": "system", "content": text}, *messages]
        if form is GRANITE and messages[0]["role"] == "system":
            words = (f"\n\n{_GRANITE_INSTRUCTIONS}", self.special[form.markers[0]], " and a JSON list of your calls.")
            messages = [{**messages[0], APPENDED: words}, *messages[1:]]
        return messages, variables


def find_dialect(tokenizer: ChatTokenizer) -> ToolDialect:
    """How the template takes calls, and then which orders of messages it takes."""
    dialect = _dialect_of_calls(tokenizer)

    def prompt_of(functions: Sequence[Offered], sample: list[PlainMessage], mends: tuple[Mend, ...]) -> str:
        messages, variables = replace(dialect, mends=mends, mends_with_tools=mends).for_template(sample, functions)
        return rendered(tokenizer, *messages, **variables)

    plain, with_tools = (needed_mends(partial(prompt_of, offer)) for offer in ((), (Offered(SAMPLE_FUNCTION),)))
    return replace(dialect, mends=plain, mends_with_tools=with_tools)


def rendered(tokenizer: ChatTokenizer, *messages: PlainMessage, **variables: Any) -> str:
    """Empty where the template refuses."""
    try:
        ids = tokenizer.encode_chat(messages, add_generation_prompt=True, add_special=False, **variables)
    except ValueError:
        return ""
    return spelled(tokenizer, ids).decode("utf-8", "replace")


def _dialect_of_calls(tokenizer: ChatTokenizer) -> ToolDialect:
    """The template's own format if it is a known one; else Hermes's, explained in the system message."""
    prompt = partial(rendered, tokenizer)
    name = SAMPLE_FUNCTION
    user = {"role": "user", "content": "hello"}
    tools = [{"type": "function", "function": _listed(Offered(name))}]
    call = {"id": "a" * 9, "type": "function", "function": {"name": name, "arguments": {"x": 1}}}
    said = {"role": "assistant", "content": "", "tool_calls": [call]}
    result = {"role": "tool", "content": "2", "tool_call_id": call["id"], "name": name}
    listing = prompt(user, tools=tools)
    history = prompt(user, said, result, tools=tools)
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
                hidden=find_hidden(lambda one: prompt(user, tools=[{"type": "function", "function": _listed(one)}])),
            )
    # SmolLM3's template asks for Hermes's format, and leaves calls out of the history.
    if name in listing and '<tool_call>\n{"name"' in listing:
        return replace(plain, lists_tools=True)
    # DeepSeek-R1's lists no tools, and writes only calls of a shape that the sample does not have.
    has_own_calls = "tool_calls" in tokenizer.template_source and not HERMES.is_in(history, name)
    return replace(plain, is_foreign=name in listing or has_own_calls)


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
        role = message["role"]
        text = message["content"]
        if role == "tool":
            role = "user"
            text = RETURNED + text
            text += f"\n{behind_results}" if behind_results and following not in ("tool", "user") else ""
        calls = [f"<tool_call>\n{_json(call['function'])}\n</tool_call>" for call in message.get("tool_calls", ())]
        before = written.pop()["content"] if previous == "tool" and role == "user" else ""
        written.append({"role": role, "content": lines([before, text, *calls])})
        written[-1] |= {THOUGHT: message[THOUGHT]} if THOUGHT in message else {}
        previous = message["role"]
    return written


def _with_call_list(message: PlainMessage, marker: int) -> PlainMessage:
    if "tool_calls" not in message:
        return message
    calls = json.dumps([call["function"] for call in message["tool_calls"]], ensure_ascii=False)
    return {"role": message["role"], "content": message["content"], APPENDED: (marker, calls)}


def _words_in_thought(message: PlainMessage, key: str) -> PlainMessage:
    """Beside calls, gpt-oss's template refuses words with a thought, and Gemma 4's ends the turn too early."""
    if "tool_calls" not in message:
        return message
    thought = lines([message.get(THOUGHT), message["content"]])
    return {"role": "assistant", "content": "", "tool_calls": message["tool_calls"]} | (
        {key: thought} if thought else {}
    )


def _defaults_as_text(value: Any) -> Any:
    """gpt-oss's template adds the default of a choice to a string, and fails unless it is one."""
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
