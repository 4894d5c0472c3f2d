"""The tools of one request, and what `tool_choice` lets the model do with them."""

import re
from collections.abc import Sequence
from copy import replace
from typing import Any

from msgspec import Struct

from dspark_spark.requests.chat_fields import CustomTool, Function
from dspark_spark.requests.errors import bad_request, clip, unsupported_parameter
from dspark_spark.requests.field_types import NAME

CUSTOM_INPUT = "input"
"""The name of the single string parameter with which a custom tool is presented to the model as a function."""


class ToolDefinition(Struct, frozen=True):
    """A tool as the model sees it.

    `name` includes the namespace. For error messages, `path` locates the tool in the request, and `schema_field` names
    the field that holds its parameters.
    """

    name: str
    description: str = ""
    parameters: dict[str, Any] | None = None
    strict: bool = False
    path: str = ""
    schema_field: str = "parameters"
    namespace: str | None = None
    custom: bool = False
    lark_grammar: str | None = None
    """The grammar of a custom tool's text. `custom_formats` enforces it."""

    @property
    def schema_path(self) -> str:
        return f"{self.path}.{self.schema_field}"

    @property
    def client_name(self) -> str:
        """The name without the namespace, as the client knows it."""
        return self.name if self.namespace is None else self.name[len(self.namespace) + 1 :]

    def for_template(self) -> dict[str, Any]:
        """Return the tool in OpenAI's form, which chat templates take."""
        parameters = self.parameters or {"type": "object", "properties": {}}
        function = {"name": self.name, "description": self.description, "parameters": parameters}
        return {"type": "function", "function": function}


class ToolSelection(Struct, frozen=True):
    """A request's tools after applying `tool_choice`. The prompt lists `listed`, and the model may call `allowed`.

    `required` says that the answer must be a call. `parallel` allows several calls, and is None if not specified.
    """

    listed: Sequence[ToolDefinition]
    allowed: Sequence[ToolDefinition]
    required: bool
    parallel: bool | None


def full_name(namespace: str | None, name: str) -> str:
    return name if namespace is None else f"{namespace}.{name}"


class Toolbox(Struct):
    """Collects a request's tools. `ignored_fields` has the paths of omitted tools."""

    tools: list[ToolDefinition] = []
    ignored_fields: list[str] = []
    omitted_paths: list[str] = []

    def omit(self, path: str) -> None:
        """Leave out a tool that only another server can run or describe, such as a web search."""
        self.omitted_paths.append(path)
        self.ignored_fields.append(path)

    def add_function(self, path: str, function: Function, namespace: str | None = None) -> None:
        description = function.description or ""
        self._add(
            ToolDefinition(function.name, description, function.parameters, bool(function.strict), path), namespace
        )

    def add_custom(self, path: str, custom: CustomTool, namespace: str | None = None) -> None:
        """Add a custom tool, whose free text goes in a JSON string. Raises ApiError 400."""
        tool = ToolDefinition(custom.name, custom.description or "", path=path, schema_field="format", custom=True)
        input_schema: dict[str, Any] = {"type": "string"}
        input_format = custom.format or {"type": "text"}
        # Chat completions nest the grammar, and responses do not.
        match input_format.get("grammar") or input_format:
            case {"syntax": "regex", "definition": str(definition)}:
                input_schema["pattern"] = f"^(?:{definition})$"
            case {"syntax": "lark", "definition": str(definition)}:
                input_schema["description"] = f"A text of this grammar:\n{definition}"
                tool = replace(tool, lark_grammar=definition)
            case {"type": "text"}:
                pass
            case _:
                remedy = 'give the type "text", or a grammar with the syntax "lark" or "regex" and a definition'
                raise bad_request(f"{tool.schema_path}: {remedy}", tool.schema_path)
        schema = {"type": "object", "properties": {CUSTOM_INPUT: input_schema}, "required": [CUSTOM_INPUT]}
        self._add(replace(tool, parameters=schema), namespace)

    def _add(self, tool: ToolDefinition, namespace: str | None) -> None:
        name = full_name(namespace, tool.name)
        if not re.fullmatch(NAME, name):
            raise bad_request(f"{tool.path}.name: with its namespace it is too long; shorten one", f"{tool.path}.name")
        self.tools.append(replace(tool, name=name, namespace=namespace))

    def update(self, later: Toolbox) -> None:
        """Add tools that were defined later in the conversation. Of several with the same name, the last one wins."""
        later_by_name = {tool.name: tool for tool in later.tools}
        self.tools = [later_by_name.pop(tool.name, tool) for tool in self.tools] + list(later_by_name.values())
        self.ignored_fields += later.ignored_fields

    def select(self, mode: str, names: Sequence[str | None] | None, parallel: bool | None) -> ToolSelection | None:
        """Apply `tool_choice`, and return None if nothing may be called. Raises ApiError 400.

        `mode` is "auto", "none" or "required", or else "function" or "custom" for exactly one call. `names` restricts
        the tools or namespaces that may be called, and None allows all.
        """
        known_names: set[str | None] = set()
        for tool in self.tools:
            if tool.name in known_names:
                raise bad_request(f"{tool.path}.name: {tool.name!r} is there twice; rename one", f"{tool.path}.name")
            known_names.add(tool.name)
        known_names |= {tool.namespace for tool in self.tools}
        for name in names or ():
            if name is None or name not in known_names:
                wrong_name_hint = "" if name is None else f", not {clip(name)!r}"
                raise bad_request(f"tool_choice: name one of the functions in tools{wrong_name_hint}", "tool_choice")
        chosen_names = set(names or ())
        allowed = [tool for tool in self.tools if names is None or chosen_names & {tool.name, tool.namespace}]
        if mode in ("function", "custom"):
            return ToolSelection(self.tools, allowed, required=True, parallel=False)
        if mode == "required" and not allowed:
            message = 'tool_choice: a required call needs functions; give some in tools, or send "none" or "auto"'
            raise bad_request(message, "tool_choice")
        # Agents add server-side tools such as web search by default, so those are an error only if there is no other.
        if self.omitted_paths and not self.tools and mode != "none":
            remedy = "it runs no tools itself, so describe the tool as a function, and run it in the client"
            raise unsupported_parameter(f"{self.omitted_paths[0]}.type", remedy=remedy)
        return ToolSelection(self.tools, allowed, mode == "required", parallel) if allowed and mode != "none" else None
