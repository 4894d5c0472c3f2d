"""Translates the TEMPLATE of an Ollama model, which is in the language of Go's `text/template`, into Jinja.

The result is an ordinary chat template, so it runs in the same sandbox, and the formats of tool calls and reasoning are
derived from it as from any other. It gives the Go template its data as Ollama does:

- Consecutive messages of one role are joined, and `.System` joins all system messages.
- A template that reads `.Messages` runs once.
- Any other runs once for each turn, with `.System`, `.Prompt` and `.Response`. The last run ends after `.Response`.
"""

import json
import re
from typing import NoReturn

from msgspec import Struct

from dspark.models.config import ModelConfigError

_STRING = r'"(?:[^"\\\n]|\\.)*"|`[^`]*`'
_ACTION = re.compile(rf"\{{\{{(-\s)?\s*(?:/\*.*?\*/|((?:{_STRING}|[^\"`])*?))\s*?(\s-)?\}}\}}", re.DOTALL)
_TOKEN = re.compile(rf"{_STRING}|:=|\)(?:\.\w+)*|[$.\w-]+|\S")
_NUMBER = re.compile(r"-?\d+(\.\d+)?")
_GO_SPACES = " \t\r\n"
_KEYS_BY_FIELD = {
    "ID": "id",
    "ToolCallID": "tool_call_id",
    "ToolName": "name",
    "Thinking": "reasoning_content",
    "Defs": "$defs",
    "AnyOf": "anyOf",
}
"""The fields whose key in OpenAI's messages and tools is not their own name in snake case."""
_CONSTANTS = {"true": "true", "false": "false", "nil": "none"}
_CHAINED_OPERATORS = {"and": " and ", "or": " or "}
_FUNCTIONS = {
    ("not", 1): "not {0}",
    ("ne", 2): "{0} | default('') != {1}",
    ("lt", 2): "{0} < {1}",
    ("le", 2): "{0} <= {1}",
    ("gt", 2): "{0} > {1}",
    ("ge", 2): "{0} >= {1}",
    ("len", 1): "({0} or '') | length",
    ("index", 2): "{0}[{1}]",
    ("slice", 2): "{0}[{1}:]",
    ("slice", 3): "{0}[{1}:{2}]",
    ("json", 1): "{0} | default(none) | tojson(separators=(',', ':'))",
    ("currentDate", 0): "strftime_now('%Y-%m-%d')",
    ("yesterdayDate", 0): "strftime_now('%Y-%m-%d', days_ago=1)",
    ("toTypeScriptType", 1): "typescript_type({0})",
}
"""The Jinja expression of each function, by its name and its number of arguments. An absent text is the empty one."""

# `'' + content` fails for a list of parts, which tells the server that this template takes only strings.
_PRELUDE = """\
{%- macro show(value) -%}
  {%- if value is string %}{{ value }}
  {%- elif value is defined and value is not none %}{{ value | tojson(separators=(',', ':')) }}{% endif -%}
{%- endmacro -%}
{%- macro typescript_type(schema) -%}
  {%- set names = {'string': 'string', 'number': 'number', 'integer': 'number', 'boolean': 'boolean', 'null': 'null',
                   'array': 'any[]', 'object': 'Record<string, any>'} -%}
  {%- for one in schema.anyOf or ([schema.type] if schema.type is string else schema.type) or [''] -%}
    {{- names.get(one, 'any') if one is string else typescript_type(one) }}{{ '' if loop.last else ' | ' -}}
  {%- endfor -%}
{%- endmacro -%}
{%- set chat = namespace(messages=[], system=[], turn={}) -%}
{%- for message in messages -%}
  {%- set content = '' + (message.content or '') -%}
  {%- if message.role == 'system' %}{% set _ = chat.system.append(content) %}{% endif -%}
  {%- if chat.messages and chat.messages[-1].role == message.role != 'tool' and not HAS_CALLS -%}
    {%- set earlier = chat.messages.pop() -%}
    {%- set _ = chat.messages.append(dict(earlier, content=earlier.content + '\\n\\n' + content)) -%}
  {%- else -%}
    {%- set _ = chat.messages.append(dict(message, content=content)) -%}
  {%- endif -%}
{%- endfor -%}
"""
_NO_THINKING = "{%- set settings = {} -%}"
_THINKING = "{%- set settings = {'think': enable_thinking is true, 'is_think_set': enable_thinking is defined} -%}"
_THINKING_LEVEL = "{%- set settings = dict(settings, think_level=reasoning_effort | default('', true)) -%}"
_RUN_ONCE = "{{- run(dict(settings, system=chat.system | join('\\n\\n'), messages=chat.messages, tools=TOOLS)) -}}"
_RUN_EACH_TURN = """\
{%- for message in chat.messages if message.role in ('system', 'user', 'assistant') -%}
  {%- if message.role != 'assistant' and (chat.turn.response or (message.role == 'system' and chat.turn.prompt)) -%}
    {{- run(dict(settings, **chat.turn)) -}}
    {%- set chat.turn = {} -%}
  {%- endif -%}
  {%- set key = {'system': 'system', 'user': 'prompt', 'assistant': 'response'}[message.role] -%}
  {%- set chat.turn = dict(chat.turn, **{key: message.content}) -%}
{%- endfor -%}
{{- (run if chat.turn.response and not add_generation_prompt else run_last)(dict(settings, **chat.turn)) -}}
"""


def to_jinja(source: str) -> str:
    """Return the Jinja chat template that renders as the Go template `source`. Raises ModelConfigError."""
    translator = _Translator()
    translator.read(source)
    fields = translator.fields
    # The server looks for these variables' names in a template, so they appear only if the Go template reads them.
    prelude = _PRELUDE.replace("HAS_CALLS", "message.tool_calls" if "ToolCalls" in fields else "false")
    prelude += _THINKING if fields & {"Think", "IsThinkSet"} else _NO_THINKING
    if "ThinkLevel" in fields:
        prelude += _THINKING_LEVEL
    if "Messages" in fields:
        run_once = _RUN_ONCE.replace("TOOLS", "tools") if "Tools" in fields else _RUN_ONCE.replace(", tools=TOOLS", "")
        return prelude + _macro("run", translator.output) + run_once
    if "Response" not in fields:
        translator.read("{{ .Response }}")
    last_run = translator.output_through_response or translator.output
    return prelude + _macro("run", translator.output) + _macro("run_last", last_run) + _RUN_EACH_TURN


def _macro(name: str, body: list[str]) -> str:
    # Go's variables live in one namespace, because a Jinja loop cannot assign to a plain variable outside it.
    return f"{{% macro {name}(root) %}}{{% set go = namespace() %}}{''.join(body)}{{% endmacro %}}"


def _refuse(construct: str) -> NoReturn:
    raise ModelConfigError(f"dspark cannot translate {construct!r:.80}")


class _Block(Struct):
    """An open `if`, `with` or `range`, or the whole template. The values of `dot` and `variables` are Jinja."""

    keyword: str
    dot: str
    variables: dict[str, str]

    @property
    def end_tag(self) -> str:
        return "{% endfor %}" if self.keyword == "range" else "{% endif %}"


class _Translator:
    """Translates one action after the other. Its methods pop their tokens from the end of a reversed list.

    `fields` collects the names of the fields that the template reads.
    """

    def __init__(self) -> None:
        self.output: list[str] = []
        self.output_through_response: list[str] = []
        self.fields: set[str] = set()
        self._blocks = [_Block("", "root", {"$": "root"})]
        self._name_count = 0

    def read(self, source: str) -> None:
        position = 0
        trims_start = False
        for action in _ACTION.finditer(source):
            self._write_text(source[position : action.start()], trims_start, trims_end=bool(action[1]))
            if action[2] is not None:  # otherwise it is a comment
                try:
                    self._write_action(_TOKEN.findall(action[2])[::-1])
                except IndexError, KeyError, ValueError, RecursionError:
                    _refuse(action[0])
            position = action.end()
            trims_start = bool(action[3])
        self._write_text(source[position:], trims_start, trims_end=False)
        if len(self._blocks) > 1:
            _refuse(f"{self._blocks[-1].keyword} without end")

    def _write_text(self, text: str, trims_start: bool, *, trims_end: bool) -> None:
        if "{{" in text:
            _refuse(text[text.index("{{") :])
        text = text.lstrip(_GO_SPACES) if trims_start else text
        text = text.rstrip(_GO_SPACES) if trims_end else text
        if text:
            self.output.append(f"{{{{ {_quote(text)} }}}}")

    def _write_action(self, tokens: list[str]) -> None:
        """Translate what stands between braces. A malformed or unknown action raises a lookup error or ValueError."""
        if tokens[-1] in ("define", "block", "template"):
            raise ValueError
        if tokens[-1] in ("if", "with", "range"):
            self._open_block(tokens.pop(), tokens)
        elif tokens[-1] == "else":
            self._write_else(tokens[:-1])
        elif tokens == ["end"] and len(self._blocks) > 1:
            self.output.append(self._blocks.pop().end_tag)
        elif tokens in (["break"], ["continue"]):
            self.output.append(f"{{% {tokens[0]} %}}")
        elif len(tokens) > 2 and tokens[-2] in (":=", "="):
            value = self._read_whole_pipeline(tokens[:-2])
            variable = self._declare(tokens[-1]) if tokens[-2] == ":=" else self._blocks[-1].variables[tokens[-1]]
            self.output.append(f"{{% set {variable} = {value} %}}")
        else:
            shows_response = any(token.endswith(".Response") for token in tokens)
            self.output.append(f"{{{{ show({self._read_whole_pipeline(tokens)}) }}}}")
            if shows_response and not self.output_through_response:
                self.output_through_response = [*self.output, *(block.end_tag for block in self._blocks[:0:-1])]

    def _open_block(self, keyword: str, tokens: list[str]) -> None:
        names = []
        if ":=" in tokens:
            split = tokens.index(":=")
            names = [name for name in tokens[:split:-1] if name != ","]
            tokens = tokens[:split]
        value = self._read_whole_pipeline(tokens)
        outer = self._blocks[-1]
        self._blocks.append(_Block(keyword, outer.dot, dict(outer.variables)))
        # `$key, $element :=` names both, and a single name is the element.
        element = self._declare(names.pop() if names else ".")
        key = self._declare(names.pop() if names else ".")
        if keyword != "if":
            self._blocks[-1].dot = element
        if keyword == "range":  # Go visits a map in the order of its keys.
            whole = self._declare(".")
            self.output.append(
                f"{{% set {whole} = {_as_sequence(value)} or [] %}}"
                f"{{% for key in ({whole} | sort(false, true) if {whole} is mapping else range({whole} | length)) %}}"
                f"{{% set {key} = key %}}{{% set {element} = {whole}[key] %}}"
            )
        else:
            self.output.append(f"{{% set {element} = {value} %}}{{% if {element} %}}")

    def _write_else(self, tokens: list[str]) -> None:
        outer, block = self._blocks[-2:]
        block.dot = outer.dot
        if not tokens:
            self.output.append("{% else %}")
        elif tokens.pop() == "if" and block.keyword != "range":
            self.output.append(f"{{% elif {self._read_whole_pipeline(tokens)} %}}")
        else:
            raise ValueError

    def _declare(self, name: str) -> str:
        """Return a new Jinja variable, which the Go variable `name` means until the end of the block."""
        self._name_count += 1
        self._blocks[-1].variables[name] = f"go.v{self._name_count}"
        return self._blocks[-1].variables[name]

    def _read_whole_pipeline(self, tokens: list[str]) -> str:
        expression = self._read_pipeline(tokens)
        if tokens:
            raise ValueError
        return expression

    def _read_pipeline(self, tokens: list[str]) -> str:
        """Translate commands that are joined by `|`, where each one's value is the last argument of the next."""
        expression = self._read_command(tokens, [])
        while tokens and tokens[-1] == "|":
            tokens.pop()
            expression = self._read_command(tokens, [expression])
        return expression

    def _read_command(self, tokens: list[str], piped: list[str]) -> str:
        is_call = tokens[-1].isidentifier() and tokens[-1] not in _CONSTANTS
        if not is_call and not piped:
            return self._read_operand(tokens)
        function = tokens.pop()
        arguments = []
        while tokens and tokens[-1][0] not in "|)":
            arguments.append(self._read_operand(tokens))
        return f"({_translate_call(function, arguments + piped)})"

    def _read_operand(self, tokens: list[str]) -> str:
        token = tokens.pop()
        if token[0] in '"`':
            return _quote(json.loads(token, strict=False) if token[0] == '"' else token[1:-1])
        if token.isidentifier():
            return _CONSTANTS.get(token) or _translate_call(token, [])
        if _NUMBER.fullmatch(token):
            return token
        start, *fields = token.removesuffix(".").split(".")
        if token == "(":
            expression = self._read_pipeline(tokens)
            _, *fields = tokens.pop().split(".")
        elif start.startswith("$"):
            expression = self._blocks[-1].variables[start]
        elif token.startswith("."):
            expression = self._blocks[-1].dot
        else:
            raise ValueError
        self.fields.update(fields)
        return expression + "".join(map(_translate_field, fields))


def _translate_call(function: str, arguments: list[str]) -> str:
    if function in _CHAINED_OPERATORS:
        return _CHAINED_OPERATORS[function].join(arguments)
    if function == "eq":  # It is true if the first argument equals any other.
        return f"{arguments[0]} | default('') in [{', '.join(arguments[1:])}]"
    if function == "print":
        return " ~ ".join(f"show({argument})" for argument in arguments)
    if function == "printf" and not re.search("%[^dsv]", arguments[0]):
        values = ", ".join(f"show({argument})" for argument in arguments[1:])
        return f"{re.sub('%[dv]', '%s', arguments[0])} | format({values})"
    if function in ("len", "index"):
        arguments = [_as_sequence(arguments[0]), *arguments[1:]]
    if expression := _FUNCTIONS.get((function, len(arguments))):
        return expression.format(*arguments)
    # It fails only where it runs, so a function that only formats tools does not keep the model from chatting.
    return f"raise_exception({_quote(f'dspark lacks the function {function} of Go templates')})"


def _as_sequence(expression: str) -> str:
    """Wrap a schema's single `type` in a list, as Ollama does. Its letters would otherwise count as the types."""
    is_type = expression.endswith(_translate_field("Type"))
    return f"([{expression}] if {expression} is string else {expression})" if is_type else expression


def _translate_field(field: str) -> str:
    key = _KEYS_BY_FIELD.get(field) or re.sub("(?<!^)(?=[A-Z])", "_", field).lower()
    # For a missing key such as `items`, Jinja's brackets would give the dictionary's method of that name.
    return f".get({_quote(key)})" if hasattr(dict, key) else f"[{_quote(key)}]"


def _quote(text: str) -> str:
    return json.dumps(text, ensure_ascii=False)
