"""The bodies of OpenAI's POST /v1/decisions and TypeSafe's POST /v1/systemone, and their conversion to questions.

Both ask multiple-choice questions about an input, and get probabilities instead of text. A question is a *predicate*
(true or false, which TypeSafe calls a *noul*), a *choice* among options, or a *score* on a scale of levels.
`optional(text)` declares a field that defaults to None, and whose error message is "give <text>".
"""

import json
from collections.abc import Sized
from copy import replace
from typing import Annotated, Any, Literal

from pydantic import BeforeValidator, Field, SkipValidation

from dspark_spark.chat.media import MediaReader
from dspark_spark.chat.messages import plain_message, require_field
from dspark_spark.http.decisions.questions import (
    MAX_OPTIONS,
    MAX_QUESTIONS,
    ParsedQuestion,
    QuestionType,
    describe_option,
)
from dspark_spark.requests.chat_fields import MessageFields
from dspark_spark.requests.errors import bad_request, clip, unsupported_parameter
from dspark_spark.requests.field_types import MAX_MESSAGES, Arguments, Content, StrictModel, Text, at_most, optional
from dspark_spark.requests.schema import LabelFields

_ONLY_TEXT_QUESTIONS = "a question is text: send images with the input"
_OPTION_COUNT = f"2 to {MAX_OPTIONS}"
_UNDESCRIBED_TRUE_AND_FALSE = ("", "")
_CONTENT_FIELDS = {"content", "arguments", "input", "output", "tool_calls", "function_call", "images", "image", "audio"}
"""The fields in which an item has content, in this API or in another."""
_String = Annotated[str, Field(description="a string")]
_TextOrJson = Annotated[
    SkipValidation[str | dict[str, Any] | list[Any]], Field(description="a string, an object or an array")
]


class DecisionItem(StrictModel):
    """An item of the input: a message (role, content), a call (name, arguments or input) or a call's `output`."""

    type: (
        Literal["message", "function_call", "function_call_output", "custom_tool_call", "custom_tool_call_output"]
        | None
    ) = optional('"message", or the type of a call or of its output')
    role: Literal["system", "developer", "user", "assistant"] | None = optional(
        '"system", "developer", "user" or "assistant"'
    )
    content: Content = None
    call_id: Text = None
    namespace: Text = None
    name: Text = None
    arguments: Arguments = None
    input: Arguments = None
    output: Content = None
    # Accepted without effect.
    id: object = None
    status: object = None
    phase: object = None

    def read(self, path: str, media: MediaReader) -> tuple[str, str]:
        """Return the item's heading in a transcript, and its text. Raises ApiError 400."""
        self._refuse_unread_content(path)
        if self.type in (None, "message"):
            role = require_field(self.role, f"{path}.role", '"system", "developer", "user" or "assistant"')
            return role, _read_content(role, self.content, f"{path}.content", media)
        if self.type in ("function_call", "custom_tool_call"):
            name = ".".join(filter(None, (self.namespace, require_field(self.name, f"{path}.name", "a string"))))
            return f"tool call {self.call_id or ''}".strip(), f"{name}({self.arguments or self.input or ''})"
        return f"tool result {self.call_id or ''}".strip(), _read_content("tool", self.output, f"{path}.output", media)

    def _refuse_unread_content(self, path: str) -> None:
        """Refuse content that this type of item does not have, since it may be what the questions are about."""
        match self.type:
            case None | "message":
                read_names = {"content"}
            case "function_call" | "custom_tool_call":
                read_names = {"arguments", "input"}
            case _:
                read_names = {"output"}
        for name, value in self:
            if value and name in _CONTENT_FIELDS and name not in read_names:
                remedy = 'put text and images into a message\'s content, and each call into a "function_call" item'
                raise unsupported_parameter(f"{path}.{name}", remedy=remedy)


class DecisionChoice(StrictModel):
    """An option of a choice. A string and a boolean with the same text are two options."""

    value: Annotated[SkipValidation[str | bool], Field(description="a string, true or false")]
    description: Text = None


class DecisionLevel(StrictModel):
    """A level of a score."""

    label: _String
    description: Text = None


class DecisionQuestion(StrictModel):
    """A predicate, a choice with its `choices`, or a score with its `levels` from the lowest to the highest."""

    type: Annotated[Literal["predicate", "choice", "score"], Field(description='"predicate", "choice" or "score"')]
    name: Text = None
    instructions: Content = None
    choices: Annotated[list[DecisionChoice], at_most(MAX_OPTIONS), Field(min_length=2)] | None = optional(
        f"a list of {_OPTION_COUNT} objects, each with a value"
    )
    levels: Annotated[list[DecisionLevel], at_most(MAX_OPTIONS), Field(min_length=2)] | None = optional(
        f"a list of {_OPTION_COUNT} objects, each with a label"
    )

    def read(self, path: str, media: MediaReader) -> ParsedQuestion:
        """Convert the question. Raises ApiError 400."""
        instructions = _read_content("user", self.instructions, f"{path}.instructions", media)
        for field_name, question_type in (("choices", "choice"), ("levels", "score")):
            if getattr(self, field_name) is not None and self.type != question_type:
                field_path = f"{path}.{field_name}"
                raise bad_request(f'{field_path}: only allowed with the type "{question_type}"', field_path)
        if self.type == "predicate":
            return ParsedQuestion(QuestionType.PREDICATE, path, instructions, _UNDESCRIBED_TRUE_AND_FALSE)
        if self.type == "choice":
            return ParsedQuestion(QuestionType.CHOICE, path, instructions, self._read_choices(f"{path}.choices"))
        levels = require_field(self.levels, f"{path}.levels", f"{_OPTION_COUNT} objects, each with a label")
        options = [describe_option(level.label, level.description) for level in levels]
        return ParsedQuestion(QuestionType.SCORE, path, instructions, options)

    def _read_choices(self, path: str) -> list[str]:
        choices = require_field(self.choices, path, f"{_OPTION_COUNT} objects, each with a value")
        values = [choice.value for choice in choices]
        if not all(isinstance(value, str | bool) for value in values) or len(set(values)) < len(values):
            raise bad_request(f"{path}: give each choice a value of its own, which is a string, true or false", path)
        # Beside booleans, strings are quoted, so that the model can tell "true" from true.
        write = _write_text if all(isinstance(value, str) for value in values) else _write_json
        return [describe_option(write(choice.value), choice.description) for choice in choices]


def _as_items(value: object) -> object:
    return [{"role": "user", "content": value}] if isinstance(value, str) else value


_Items = Annotated[list[DecisionItem], at_most(MAX_MESSAGES), Field(min_length=1)]


class DecisionRequest(LabelFields):
    """Body of POST /v1/decisions."""

    input: Annotated[
        _Items,
        BeforeValidator(_as_items, json_schema_input_type=str | _Items),
        Field(description=f"a string, or a list of 1 to {MAX_MESSAGES} messages, calls and results"),
    ]
    questions: Annotated[
        list[DecisionQuestion],
        at_most(MAX_QUESTIONS),
        Field(min_length=1, description=f"a list of 1 to {MAX_QUESTIONS} objects, each with a type and instructions"),
    ]
    # Accepted without effect.
    prompt_cache_key: object = None
    prompt_cache_options: object = None
    safety_identifier: object = None

    def read_input(self, media: MediaReader) -> str:
        """Return the input as one text. A conversation becomes a transcript, so that the model does not continue it."""
        items = [item.read(f"input[{index}]", media) for index, item in enumerate(self.input)]
        if len(items) == 1 and items[0][0] == "user":
            return items[0][1]
        return "\n\n".join(f"{heading}: {text}" for heading, text in items)

    def read_questions(self, media: MediaReader) -> list[ParsedQuestion]:
        media = replace(media, image_refusal=_ONLY_TEXT_QUESTIONS)
        return [question.read(f"questions[{index}]", media) for index, question in enumerate(self.questions)]


class SystemOneQuestion(StrictModel):
    """A question whose `criteria` describe its options."""

    type: Annotated[Literal["noul", "choice", "score"], Field(description='"noul", "choice" or "score"')]
    instructions: _TextOrJson
    criteria: SkipValidation[dict[str, Any] | list[Any] | None] = optional(
        "an object of descriptions by option, or for a score a list of them"
    )
    multiple: Literal[False] | None = optional("false, and ask a noul for each option")

    def read(self, path: str) -> ParsedQuestion:
        """Convert the question. Raises ApiError 400."""
        instructions = _write_text(require_field(self.instructions, f"{path}.instructions", "the question"))
        match self.type, self.criteria:
            case "noul", None:
                return ParsedQuestion(QuestionType.PREDICATE, path, instructions, _UNDESCRIBED_TRUE_AND_FALSE)
            case "noul", dict(criteria) if criteria.keys() <= {"true", "false"}:
                options = [_write_text(criteria.get(key)) for key in ("true", "false")]
                return ParsedQuestion(QuestionType.PREDICATE, path, instructions, options)
            case "choice", dict(criteria) if _has_valid_option_count(criteria):
                options = [describe_option(name, _write_text(text)) for name, text in criteria.items()]
                return ParsedQuestion(QuestionType.CHOICE, path, instructions, options)
            case "score", list(levels) if _has_valid_option_count(levels):
                return ParsedQuestion(QuestionType.SCORE, path, instructions, [_write_text(level) for level in levels])
        allowed = {
            "noul": 'null, or an object with descriptions of "true" and "false"',
            "choice": f"an object of {_OPTION_COUNT} options, each with a description or null",
            "score": f"a list of {_OPTION_COUNT} descriptions, from the lowest level to the highest",
        }
        raise bad_request(f"{path}.criteria: give {allowed[self.type]}", f"{path}.criteria")


def _check_question_count(value: object) -> object:
    """Refuse too many questions early. pydantic checks the length only after it has described each wrong value."""
    if isinstance(value, dict) and len(value) > MAX_QUESTIONS:
        raise ValueError
    return value


class SystemOneRequest(LabelFields, MessageFields):
    """Body of POST /v1/systemone. `keep_alive` is accepted without effect."""

    state: _TextOrJson
    questions: Annotated[
        dict[str, SystemOneQuestion],
        Field(min_length=1, max_length=MAX_QUESTIONS),
        BeforeValidator(_check_question_count),
        Field(description=f"an object of 1 to {MAX_QUESTIONS} questions by name, each with a type and instructions"),
    ]
    keep_alive: object = None

    def read_input(self, media: MediaReader) -> str:
        """Return the images and the state as one text."""
        images = media.read_attachments(self, "", "user")
        if self.state is None and not images:
            raise bad_request("state: give a string, an object or an array", "state")
        return images + _write_text(self.state)

    def read_questions(self, media: MediaReader) -> list[ParsedQuestion]:
        return [question.read(f"questions.{clip(name)}") for name, question in self.questions.items()]


def _has_valid_option_count(options: Sized) -> bool:
    return 2 <= len(options) <= MAX_OPTIONS


def _read_content(role: str, content: object, path: str, media: MediaReader) -> str:
    """Return the text of a string or of content parts, which may be JSON too. Raises ApiError 400."""
    if isinstance(content, list):
        content = [_with_json_as_text(part) for part in content]
    text: str = plain_message(role, content, path, media, is_strict=True)["content"]
    return text


def _with_json_as_text(part: object) -> object:
    if isinstance(part, dict) and part.get("type") == "input_json" and "data" in part:
        return {"type": "input_text", "text": _write_json(part["data"])}
    return part


def _write_json(value: object) -> str:
    return json.dumps(value, ensure_ascii=False)


def _write_text(value: object) -> str:
    """Return a string as it is, null as nothing, and any other value as JSON."""
    if value is None:
        return ""
    return value if isinstance(value, str) else _write_json(value)
