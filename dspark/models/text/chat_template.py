"""Renders a model's Jinja chat template as transformers does.

Templates are untrusted code, so they run in Jinja's immutable sandbox, and see only plain JSON values.

Control tokens that a client has spelled in a message arrive *covered*: `control_text.py` has replaced their characters
with placeholders, so that they are not tokenized as control tokens. `uncover` restores the characters.
"""

import json
import re
import time
import uuid
from collections.abc import Callable, Iterator, Mapping
from contextvars import ContextVar
from datetime import datetime, timedelta
from functools import cached_property, partial
from typing import Any

from jinja2 import nodes
from jinja2.environment import Template
from jinja2.exceptions import TemplateError, TemplateSyntaxError
from jinja2.ext import Extension
from jinja2.parser import Parser
from jinja2.runtime import Context
from jinja2.sandbox import ImmutableSandboxedEnvironment
from jinja2.utils import Namespace

from dspark.errors import UserError

IN_REASONING = "reasoning"
"""A value of `continue_final_message`: the last message's content and reasoning follow the generation prompt."""
_TOOL_RESPONSE_TAG_ARGS = (("<tool_response>",), ("</tool_response>",))
_ESCAPED_IN_ASCII_JSON = re.compile("[^\x00-\x7e]")

fixed_time: ContextVar[datetime | None] = ContextVar("fixed_time", default=None)
"""The time that templates see in place of the clock's. A stream that moves to another replica must keep its prompt."""
cpu_deadline: ContextVar[float | None] = ContextVar("cpu_deadline", default=None)
"""The `time.thread_time` after which a template's next call of a function, such as `range`, raises TimeoutError."""


class ChatTemplateError(UserError):
    """The model's chat template refused the messages; the text is the template's own."""


class ChatTemplate:
    """A template, with the texts of the special tokens that it may use.

    `uncover` is the method of the `ControlText` which has covered the messages.

    The template is compiled only when it is used, because compiling evaluates its constant expressions. A server may
    replace it, most drafter workers never need it, and on a paired machine it comes from another machine.
    """

    def __init__(self, source: str, special_tokens: Mapping[str, Any], uncover: Callable[[str], str] = str) -> None:
        self.source = source
        self.special_tokens = dict(special_tokens)
        self._uncover = uncover

    @cached_property
    def _template(self) -> Template:
        # A converter may have copied the byte order mark of the template's file into a GGUF.
        return _environment(self._uncover).from_string(self.source.removeprefix("\ufeff"))

    @cached_property
    def fault(self) -> str:
        """The template's syntax error, or "" if it has none."""
        try:
            _ = self._template
        except TemplateSyntaxError as error:
            return f"not valid: line {error.lineno}: {error}"
        return ""

    @cached_property
    def _wants_tools_as_text(self) -> bool:
        """Whether the template is older than the variable `tools`, and takes their JSON text and the date instead."""
        return "functions" in self.source and re.search(r"\btools\b", self.source) is None

    def render(self, messages: list[dict[str, Any]], add_generation_prompt: bool, **extras: Any) -> str:
        """Render the messages to a prompt. Raises ChatTemplateError.

        `extras` holds further template variables. `tools` and `documents` are None unless `extras` has them.
        """
        if self.fault:
            raise ChatTemplateError(f"the model's chat template is {self.fault}")
        continued = extras.pop("continue_final_message", False)
        if continued == IN_REASONING:
            *earlier_messages, last_message = messages
            prompt = self.render(earlier_messages, add_generation_prompt=True, **extras)
            return f"{prompt}{last_message['content']}{last_message['reasoning_content']}"
        if continued:
            return self._render_unfinished(messages, extras)
        variables = {"tools": None, "documents": None, **self.special_tokens, **extras}
        if self._wants_tools_as_text:
            functions = json.dumps(variables["tools"] or [], ensure_ascii=False)
            variables = {"functions": functions, "datetime": _format_now("%b %d %Y")} | variables
        try:
            return self._template.render(messages=messages, add_generation_prompt=add_generation_prompt, **variables)
        except (TemplateError, TypeError, IndexError) as error:  # a field of another type, or an empty list's `pop`
            raise ChatTemplateError(str(error)) from None

    def _render_unfinished(self, messages: list[dict[str, Any]], variables: dict[str, Any]) -> str:
        """Render up to the end of the last message's content, which a marker locates in any template's output."""
        *earlier_messages, last_message = messages
        marker = uuid.uuid4().hex
        marked_message = {**last_message, "content": last_message["content"] + marker}
        marked_prompt = self.render([*earlier_messages, marked_message], add_generation_prompt=False, **variables)
        text, found_marker, _ = marked_prompt.partition(marker)
        if not found_marker:
            raise ChatTemplateError("it leaves out the final message's text, so that cannot be continued")
        return text


class _GenerationTag(Extension):
    """`{% generation %}` marks the assistant's part for training; in a prompt it changes nothing."""

    tags = {"generation"}  # noqa: RUF012 (jinja's own declaration)

    def parse(self, parser: Parser) -> nodes.Node:
        line = next(parser.stream).lineno
        return nodes.Scope(parser.parse_statements(("name:endgeneration",), drop_needle=True), lineno=line)


class _MutableList(list[Any]):
    """A copy of a list that only the template has, so that it may be changed."""


def _namespace(*args: Any, **values: Any) -> Namespace:
    return Namespace(
        *args, **{name: _MutableList(value) if isinstance(value, list) else value for name, value in values.items()}
    )


class _Sandbox(ImmutableSandboxedEnvironment):
    """The sandbox, with exceptions that real templates need.

    Qwen's templates check whether a user message is wrapped in `<tool_response>` tags, to decide which reasoning stays
    in the prompt. `call` answers those checks for the uncovered text.
    """

    uncover: Callable[[str], str]

    def is_safe_attribute(self, obj: Any, attr: str, value: Any) -> bool:
        """Let a template change a list of its own namespace, as Kimi's do."""
        is_list_change = isinstance(obj, _MutableList) and attr in ("append", "pop")
        return is_list_change or super().is_safe_attribute(obj, attr, value)

    def call(self, context: Context, function: Any, /, *args: Any, **kwargs: Any) -> Any:
        deadline = cpu_deadline.get()
        if deadline is not None and time.thread_time() > deadline:
            raise TimeoutError
        if args in _TOOL_RESPONSE_TAG_ARGS and isinstance(text := getattr(function, "__self__", None), str):
            name = function.__name__
            function = getattr(self.uncover(text), name) if name in ("startswith", "endswith") else function
        return super().call(context, function, *args, **kwargs)


def _environment(uncover: Callable[[str], str]) -> _Sandbox:
    environment = _Sandbox(trim_blocks=True, lstrip_blocks=True, extensions=[_GenerationTag, "jinja2.ext.loopcontrols"])
    environment.uncover = uncover
    environment.filters["tojson"] = partial(_to_json, uncover)
    environment.globals["namespace"] = _namespace
    environment.globals["raise_exception"] = _refuse
    environment.globals["strftime_now"] = _format_now
    return environment


def _format_now(pattern: str, days_ago: int = 0) -> str:
    """Implement transformers' `strftime_now`. Only the translations of `go_template` give `days_ago`."""
    return ((fixed_time.get() or datetime.now()) - timedelta(days=days_ago)).strftime(pattern)


def _refuse(message: str) -> str:
    raise TemplateError(message)


def _to_json(
    uncover: Callable[[str], str],
    value: Any,
    ensure_ascii: bool = False,
    indent: int | None = None,
    separators: tuple[str, str] | None = None,
    sort_keys: bool = False,
) -> str:
    """Replace Jinja's `tojson`, which escapes `<` for web pages. It also takes the iterators that `map` gives."""
    value = list(value) if isinstance(value, Iterator) else value
    text = json.dumps(value, ensure_ascii=False, indent=indent, separators=separators, sort_keys=sort_keys)

    def escape(match: re.Match[str]) -> str:
        # A placeholder must not be escaped, or its code would reach the prompt. If its original character needs an
        # escape, that escape is safe without a placeholder.
        character = uncover(match[0])
        return json.dumps(character)[1:-1] if _ESCAPED_IN_ASCII_JSON.match(character) else match[0]

    return _ESCAPED_IN_ASCII_JSON.sub(escape, text) if ensure_ascii else text
