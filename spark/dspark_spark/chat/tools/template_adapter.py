"""Adapts conversations to a chat template, and supplies the tool support that the template lacks.

The template is probed with sample conversations. A model's name or architecture would not be enough, because fine-tuned
models bring their own templates.

`probe_template` runs once at start-up, and returns the `TemplateAdapter` that every request then uses. A template
without tool support gets the tools listed in the system message, and the model is asked for Hermes's call format.
"""

import hashlib
import json
import math
import re
from collections.abc import Mapping, Sequence
from copy import replace
from dataclasses import dataclass, field
from functools import partial
from itertools import groupby, zip_longest
from typing import Any

from dspark.models.text.control_text import any_of
from dspark.process.files import derived_cache
from dspark_spark.chat import message_order
from dspark_spark.chat.content_frames import with_further_parts
from dspark_spark.chat.derivation.derive import cache_key, derive_format
from dspark_spark.chat.derivation.description import NAMED_SYNTAXES, AnswerMarkers, DerivedFormat, Dialect
from dspark_spark.chat.image_templates import ImageSupport, probe_image_support
from dspark_spark.chat.markers import TAG
from dspark_spark.chat.message_order import SAMPLE_FUNCTION, OrderFix, find_order_fixes, move_system_into_user
from dspark_spark.chat.messages import REASONING_KEY, PlainMessage, join_lines, merge_adjacent, plain_call
from dspark_spark.chat.reasoning import ReasoningParser
from dspark_spark.chat.reasoning_switches import ReasoningSwitches, probe_switches, without_switches
from dspark_spark.chat.tools.formats import (
    FORMATS,
    GRANITE,
    HARMONY,
    HERMES,
    LFM2,
    PARALLEL_HARMONY,
    QWEN3_CODER,
    QWEN4,
    ToolCallFormat,
)
from dspark_spark.chat.tools.schema_rendering import probe_hidden_features, rewrite_schema, simplify_tool
from dspark_spark.chat.tools.selection import ToolDefinition
from dspark_spark.requests.tokenizer import APPENDED, ServingTokenizer, decode_with_special

_TOOL_LISTING = """You can call these functions:
<tools>
{tools}
</tools>
To call a function, answer in this form:
"""
_HERMES_EXAMPLE = """<tool_call>
{"name": "the function's name", "arguments": {"a parameter": "its value"}}
</tool_call>"""
_GRANITE_INSTRUCTIONS = "To use the tools that are listed below, answer with "
"""The text before the call marker. Granite 3's template explains calls only if the request has no system message."""
_ORDER_CACHE_KIND = "chat-order"
SAMPLE_QUESTION = {"role": "user", "content": "hello"}
_ELSE_ANSWER_IN_WORDS = "If no function is needed, answer in words."
_ELSE_ANSWER_IN_JSON = "If no function is needed, answer with JSON that fits this schema: {schema}"
_AFTER_RESULTS = "Explain the result, unless you need more."
"""The instruction after tool results. Without one, a model that was not trained on tools repeats its call forever."""


@dataclass(frozen=True, slots=True)
class TemplateAdapter:
    """What a chat template supports, and how conversations are rewritten for it."""

    call_format: ToolCallFormat = HERMES
    lists_tools: bool = False
    """Whether the template renders the tool definitions."""
    writes_calls: bool = False
    """Whether the template renders earlier tool calls."""
    alternates: bool = False
    """Whether the template refuses two user messages in a row."""
    switches: ReasoningSwitches = field(default_factory=ReasoningSwitches)
    hidden: frozenset[str] = frozenset()
    """The JSON Schema features that the template leaves out."""
    has_unknown_format: bool = False
    """Whether the template has a tool call format that dspark does not know."""
    nests_results: bool = False
    """Whether results belong inside the message of their calls. Gemma 4's first template has no role `tool`."""
    special: Mapping[str, int] = field(default_factory=dict)
    """The ids of the format's special tokens, by their text."""
    order_fixes: tuple[OrderFix, ...] = ()
    """The rewrites that the template needs in order to render every message in its place."""
    order_fixes_with_tools: tuple[OrderFix, ...] = ()
    """The rewrites for a request with tools, for which many templates take another path."""
    image_support: ImageSupport | None = None
    """How the template writes image parts, if it takes them."""
    layout: AnswerMarkers | None = None
    """The markers of reasoning and content, if they were derived from the template."""
    dialect: Dialect = field(default_factory=Dialect)
    """The shape in which the template wants earlier answers."""
    needs_tool_list: bool = False
    """Whether the template refuses a request without tools unless it gets an empty list."""
    probe_variables: Mapping[str, Any] = field(default_factory=dict)
    """The server's default variables with which the template is probed, since they may change its format."""
    reasoning_parser: ReasoningParser | None = field(default=None, compare=False)
    """The reasoning parser, whose opening marker is needed when a request continues unfinished reasoning."""

    @property
    def knows_tools(self) -> bool:
        """Whether the model was trained on `call_format`, as opposed to being told about it in the system message."""
        return self.lists_tools or self.writes_calls

    @property
    def shown_tokens(self) -> dict[int, bytes]:
        """The texts, by id, of the special tokens that the detokenizer must keep for the tool call parser."""
        return {token: text.encode() for text, token in self.special.items() if text != self.call_format.lead}

    def for_template(
        self, messages: list[PlainMessage], functions: Sequence[ToolDefinition], answer: Mapping[str, Any] | None = None
    ) -> tuple[list[PlainMessage], dict[str, Any]]:
        """Return the messages and variables for the template. `answer` is the schema of an answer without calls."""
        call_format = self.call_format
        order_fixes = self.order_fixes_with_tools if functions else self.order_fixes
        for fix in order_fixes:
            messages = fix(messages)
        messages = self._rewrite_earlier_calls(messages)
        if self.alternates:
            messages = merge_adjacent(messages, ("user",))
        messages = self.dialect.rewrite(messages)
        variables: dict[str, Any] = {"tools": []} if self.needs_tool_list else {}
        if not functions:
            return messages, variables
        instructions = "" if answer is None else _ELSE_ANSWER_IN_JSON.format(schema=_safe_json(answer))
        # `appended` follows the first message's content. Its integers are the ids of special tokens.
        appended: tuple[str | int, ...] = ()
        if self.lists_tools:
            tools = [rewrite_schema(function, self.hidden).for_template() for function in functions]
            variables["tools"] = _defaults_as_text(tools) if call_format.name == HARMONY.name else tools
        else:
            listing = _TOOL_LISTING.format(
                tools="\n".join(_safe_json(function.for_template()["function"]) for function in functions)
            )
            if call_format.sample:
                appended = (
                    *_with_token_ids(call_format.sample, self.special),
                    f"\n{instructions or _ELSE_ANSWER_IN_WORDS}",
                )
                instructions = listing
            else:
                instructions = f"{listing}{_HERMES_EXAMPLE}\n{instructions or _ELSE_ANSWER_IN_WORDS}"
        if instructions and (messages[0]["role"] == "system" or move_system_into_user in order_fixes):
            messages = [{**messages[0], "content": f"{messages[0]['content']}\n\n{instructions}"}, *messages[1:]]
        elif instructions:
            messages = [{"role": "system", "content": instructions}, *messages]
        if call_format is GRANITE and messages[0]["role"] == "system":
            marker_id = self.special[call_format.markers[0]]
            appended = (f"\n\n{_GRANITE_INSTRUCTIONS}", marker_id, " and a JSON list of your calls.")
        if appended:
            messages = [{**messages[0], APPENDED: appended}, *messages[1:]]
        return messages, variables

    def _rewrite_earlier_calls(self, messages: list[PlainMessage]) -> list[PlainMessage]:
        """Convert the history's tool calls and results to a shape that the template renders."""
        call_format = self.call_format
        if call_format.reasoning_key is not None:
            messages = [_move_content_to_reasoning(message, call_format.reasoning_key) for message in messages]
        if call_format.sorts_results:
            messages = _results_in_call_order(messages)
        if call_format in (GRANITE, LFM2):
            return [self._with_calls_in_content(message) for message in messages]
        if not self.writes_calls:
            return _calls_as_text(messages, "" if self.lists_tools else _AFTER_RESULTS)
        if self.nests_results:
            return _nest_results(messages)
        if call_format.short_ids:
            messages = [_with_short_ids(message) for message in messages]
        return _split_parallel_calls(messages) if call_format.between is None else messages

    def _with_calls_in_content(self, message: PlainMessage) -> PlainMessage:
        """Write the calls that the template leaves out as a list, in the model's own notation."""
        if "tool_calls" not in message:
            return message
        call_format = self.call_format
        functions = [call["function"] for call in message["tool_calls"]]
        if call_format.notation == "python":
            calls = f"[{', '.join(map(_python_call, functions))}]"
        else:
            calls = json.dumps(functions, ensure_ascii=False)
        opening, end = (self.special.get(tag, tag) for tag in (call_format.markers[0], call_format.end))
        return {"role": message["role"], "content": message["content"], APPENDED: (opening, calls, end)}


def probe_template(tokenizer: ServingTokenizer, defaults: Mapping[str, Any] | None = None) -> TemplateAdapter:
    """Detect the template's tool call format, and then the message orders and image parts that it accepts.

    `defaults` are the server's template variables.
    """
    variables = without_switches(defaults or {})
    adapter = _detect_tool_format(tokenizer, variables)
    if not render_or_empty(tokenizer, SAMPLE_QUESTION, **variables):
        needs_tool_list = bool(render_or_empty(tokenizer, SAMPLE_QUESTION, tools=[], **variables))
        adapter = replace(adapter, needs_tool_list=needs_tool_list)
    if _is_line_marker(tokenizer, adapter):
        call_format = adapter.call_format
        adapter = replace(adapter, call_format=replace(call_format, line_markers=call_format.markers))
    without_tools, with_tools = _order_fixes(tokenizer, adapter)
    image_support = probe_image_support(partial(render_or_empty, tokenizer))
    return replace(adapter, order_fixes=without_tools, order_fixes_with_tools=with_tools, image_support=image_support)


def _is_line_marker(tokenizer: ServingTokenizer, adapter: TemplateAdapter) -> bool:
    """Return whether the calls' marker is ordinary text, which the model has only seen at the start of a line."""
    call_format = adapter.call_format
    marker = call_format.markers[0]
    if call_format.first_only or call_format.in_header or call_format.frame:
        return False
    has_token = any(len(tokenizer.encode(tag, False)) == 1 for tag in (marker, *TAG.findall(marker)))
    if has_token or any(token in marker for token in adapter.special):
        return False
    words = "sample_words"
    answer = {"role": "assistant", "content": words, "tool_calls": [plain_call("a" * 9, SAMPLE_FUNCTION, {})]}
    messages, variables = adapter.for_template([SAMPLE_QUESTION, answer], [ToolDefinition(SAMPLE_FUNCTION)])
    history = render_or_empty(tokenizer, *messages, **adapter.probe_variables, **variables)
    return re.search(rf"{words}\s*\n[ \t]*{re.escape(marker)}", history) is not None


def _order_fixes(tokenizer: ServingTokenizer, adapter: TemplateAdapter) -> list[tuple[OrderFix, ...]]:
    """Return the order fixes without and with tools. For a derived format, they are cached on disk."""
    if adapter.layout is None or adapter.has_unknown_format:
        return _probe_order_fixes(tokenizer, adapter)
    key = cache_key(tokenizer, adapter.probe_variables)
    if stored := derived_cache.load(_ORDER_CACHE_KIND, key):
        return [tuple(getattr(message_order, name) for name in names) for names in json.loads(stored)]
    probed_fixes = _probe_order_fixes(tokenizer, adapter)
    names = [[fix.__name__ for fix in fixes] for fixes in probed_fixes]
    derived_cache.store(_ORDER_CACHE_KIND, key, json.dumps(names).encode())
    return probed_fixes


def _probe_order_fixes(tokenizer: ServingTokenizer, adapter: TemplateAdapter) -> list[tuple[OrderFix, ...]]:
    def prompt_of(
        functions: Sequence[ToolDefinition], sample: list[PlainMessage], order_fixes: tuple[OrderFix, ...]
    ) -> str:
        with_fixes = replace(adapter, order_fixes=order_fixes, order_fixes_with_tools=order_fixes)
        messages, variables = with_fixes.for_template(sample, functions)
        return render_or_empty(tokenizer, *messages, **adapter.probe_variables, **variables)

    return [find_order_fixes(partial(prompt_of, functions)) for functions in ((), (ToolDefinition(SAMPLE_FUNCTION),))]


def simplify_tools(
    tokenizer: ServingTokenizer, adapter: TemplateAdapter, tools: Sequence[ToolDefinition]
) -> list[ToolDefinition]:
    """Return the tools, with a simpler form of each one on which the template fails."""

    def is_rendered(tool: ToolDefinition) -> bool:
        messages, variables = adapter.for_template([SAMPLE_QUESTION], [tool])
        return bool(render_or_empty(tokenizer, *messages, **adapter.probe_variables, **variables))

    return [simplify_tool(tool, is_rendered) for tool in tools]


def render_or_empty(tokenizer: ServingTokenizer, /, *messages: PlainMessage, **variables: Any) -> str:
    """Render a prompt as text, or return an empty string if the template refuses the messages."""
    try:
        ids = tokenizer.encode_chat(messages, add_generation_prompt=True, add_special=False, **variables)
    except Exception:  # a template may raise anything on an unusual sample, and the server must still start
        return ""
    return decode_with_special(tokenizer, ids).decode("utf-8", "replace")


def _detect_tool_format(tokenizer: ServingTokenizer, variables: Mapping[str, Any]) -> TemplateAdapter:
    """Detect the template's format. If that fails, fall back to Hermes's, explained in the system message."""
    prompt = partial(render_or_empty, tokenizer, **variables)
    name = SAMPLE_FUNCTION
    user = SAMPLE_QUESTION
    tools = [ToolDefinition(name).for_template()]
    call = plain_call("a" * 9, name, {"x": 1, "y": ["z"]})
    call_message = {"role": "assistant", "content": "", "tool_calls": [call]}
    result = {"role": "tool", "content": "2", "tool_call_id": call["id"], "name": name}
    prompt_with_tools = prompt(user, tools=tools)
    history = prompt(user, call_message, result, tools=tools)
    switches = probe_switches(partial(prompt, user), tokenizer.template_source)
    base_adapter = TemplateAdapter(alternates=not prompt(user, user), switches=switches, probe_variables=variables)
    special_ids = {text: token for token, text in tokenizer.special_texts.items() if text.strip()}
    # Of the templates with Qwen3-Coder's calls, only Qwen4's knows the effort "off".
    candidates = [
        QWEN4 if candidate is QWEN3_CODER and switches.off_effort == "off" else candidate for candidate in FORMATS
    ]
    named_formats = [syntax.as_format(None) for syntax in NAMED_SYNTAXES.values() if syntax.marker in history]
    for call_format in (*candidates, *named_formats, GRANITE):
        writes_calls = call_format.markers[0] in history and call_format.has_sample_call(history, name)
        is_known = writes_calls or (call_format is GRANITE and call_format.markers[0] in prompt_with_tools)
        if name in prompt_with_tools and is_known and special_ids.keys() >= set(call_format.tokens):
            two_calls = call_message | {"tool_calls": [call, call]}
            is_parallel = call_format is HARMONY and PARALLEL_HARMONY.next_head.search(
                prompt(user, two_calls, tools=tools).partition('"x"')[2]
            )
            return replace(
                base_adapter,
                call_format=PARALLEL_HARMONY if is_parallel else _allow_python_values(history, call_format),
                lists_tools=True,
                writes_calls=writes_calls,
                nests_results=call_format.notation == "gemma" and f"response:{name}" not in history,
                special=_special_ids_of_format(tokenizer, call_format, special_ids),
                hidden=probe_hidden_features(lambda tool: prompt(user, tools=[tool.for_template()])),
            )
    # SmolLM3's template asks for Hermes's format, and leaves calls out of the history.
    if name in prompt_with_tools and '<tool_call>\n{"name"' in prompt_with_tools:
        return replace(base_adapter, lists_tools=True, special=_special_ids_of_format(tokenizer, HERMES, special_ids))
    knows_no_calls = "tool_calls" not in tokenizer.template_source
    if name in prompt_with_tools and knows_no_calls and _is_token(tokenizer, LFM2.markers[0]):
        special = _special_ids_of_format(tokenizer, LFM2, special_ids)
        return replace(base_adapter, call_format=LFM2, lists_tools=True, special=special)
    # DeepSeek-R1's lists no tools, and writes only calls of a shape that the sample does not have.
    has_own_calls = not knows_no_calls and not HERMES.has_sample_call(history, name)
    if name not in prompt_with_tools and not has_own_calls:
        return base_adapter
    return with_derived_format(tokenizer, replace(base_adapter, has_unknown_format=True))


def _allow_python_values(history: str, call_format: ToolCallFormat) -> ToolCallFormat:
    """Allow arrays and objects in Python's spelling if the template prints them so, since a model follows it."""
    if call_format.tags is None or repr(["z"]) not in history:
        return call_format
    return replace(call_format, notation=replace(call_format.tags, has_python_values=True))


def _is_token(tokenizer: ServingTokenizer, text: str) -> bool:
    return any(decode_with_special(tokenizer, (token,)) == text.encode() for token in tokenizer.encode(text, False))


def with_derived_format(tokenizer: ServingTokenizer, adapter: TemplateAdapter) -> TemplateAdapter:
    """Fill in what can be derived from the template: its layout, and its calls if their format is unknown so far."""
    derived = derive_format(tokenizer, adapter.probe_variables)
    layout = derived.layout
    if adapter.has_unknown_format and derived.calls is not None:
        adapter = _with_derived_calls(adapter, derived)
    elif layout.frame is not None:
        if adapter.call_format.first_only or adapter.call_format.in_header:
            return adapter
        frame = replace(layout.frame, before_calls="")
        adapter = replace(adapter, call_format=replace(adapter.call_format, frame=frame))
    ids = {text: token for token, text in tokenizer.special_texts.items() if text.strip()}
    has_own_tokens = adapter.writes_calls or layout.frame is not None
    return replace(
        adapter,
        layout=layout,
        dialect=derived.dialect,
        special=_special_ids_of_format(tokenizer, adapter.call_format, ids) if has_own_tokens else adapter.special,
        switches=replace(adapter.switches, off_variables=derived.off_variables),
    )


def _with_derived_calls(adapter: TemplateAdapter, derived: DerivedFormat) -> TemplateAdapter:
    assert derived.calls is not None
    call_format = with_further_parts(derived.calls.as_format(derived.layout.frame), derived.layout.reasoning)
    return replace(
        adapter,
        call_format=call_format,
        lists_tools=derived.lists_tools,
        writes_calls=True,
        has_unknown_format=False,
        hidden=derived.hidden,
    )


def _with_token_ids(text: str, special: Mapping[str, int]) -> list[str | int]:
    """Split `text` into plain texts and the ids of its special tokens."""
    return [special.get(part, part) for part in re.split(f"({any_of(special)})", text)]


def _special_ids_of_format(
    tokenizer: ServingTokenizer, call_format: ToolCallFormat, special_ids: Mapping[str, int]
) -> dict[str, int]:
    """Return the ids of the tokens that the grammar must write by id, by their text."""
    texts = "\0".join(call_format.literals)
    ids_by_text = {text: token for text, token in special_ids.items() if text in texts}
    marker = call_format.markers[0]
    if call_format.marker_is_token and len(marker_ids := tokenizer.encode(marker, False)) == 1:
        ids_by_text[marker] = marker_ids[0]
    return ids_by_text


def _safe_json(value: object) -> str:
    # `<|` is escaped, since in system and assistant messages the client's text could else become a special token.
    return json.dumps(value, ensure_ascii=False).replace("<|", "<\\u007c")


def _calls_as_text(messages: list[PlainMessage], after_results: str) -> list[PlainMessage]:
    """Write calls and results as text. Results and the next user message merge, since roles often must alternate."""
    rewritten: list[PlainMessage] = []
    previous_role = ""
    for message, next_role in zip_longest(messages, (message["role"] for message in messages[1:])):
        role = message["role"]
        text = message["content"]
        if role == "tool":
            role = "user"
            text = message_order.RESULT_PREFIX + text
            text += f"\n{after_results}" if after_results and next_role not in ("tool", "user") else ""
        calls = [f"<tool_call>\n{_safe_json(call['function'])}\n</tool_call>" for call in message.get("tool_calls", ())]
        earlier_results = rewritten.pop()["content"] if previous_role == "tool" and role == "user" else ""
        rewritten.append({"role": role, "content": join_lines([earlier_results, text, *calls])})
        if REASONING_KEY in message:
            rewritten[-1][REASONING_KEY] = message[REASONING_KEY]
        previous_role = message["role"]
    return rewritten


def _python_call(function: PlainMessage) -> str:
    def spelling(value: object) -> str:
        return json.dumps(value, ensure_ascii=False) if isinstance(value, str | list | dict) else repr(value)

    arguments = ", ".join(f"{key}={spelling(value)}" for key, value in function["arguments"].items())
    return f"{function['name']}({arguments})"


def _move_content_to_reasoning(message: PlainMessage, key: str) -> PlainMessage:
    """Move the content of a message with tool calls into its reasoning.

    Next to calls, gpt-oss's template refuses content together with reasoning, and Gemma 4's ends the turn too early.
    """
    if "tool_calls" not in message:
        return message
    reasoning = join_lines([message.get(REASONING_KEY), message["content"]])
    without_content = {"role": "assistant", "content": "", "tool_calls": message["tool_calls"]}
    return without_content | {key: reasoning} if reasoning else without_content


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


def _results_in_call_order(messages: list[PlainMessage]) -> list[PlainMessage]:
    """Sort each run of tool results by the order of the calls before it. Results of unknown calls come last."""
    ordered: list[PlainMessage] = []
    for is_result, run in groupby(messages, lambda message: message["role"] == "tool"):
        if is_result and ordered:
            call_index_by_id = {call["id"]: place for place, call in enumerate(ordered[-1].get("tool_calls", ()))}
            ordered += sorted(run, key=lambda result: call_index_by_id.get(result.get("tool_call_id"), math.inf))
        else:
            ordered += run
    return ordered


def _nest_results(messages: list[PlainMessage]) -> list[PlainMessage]:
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


def _split_parallel_calls(messages: list[PlainMessage]) -> list[PlainMessage]:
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
