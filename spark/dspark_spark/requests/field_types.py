"""The pydantic field types, the limits and the base class from which the request bodies of all APIs are built.

Types are strict: "0.5" is no number, and true is no integer. Null means that a field is not given. A field's
description says what it accepts, and an invalid value gets the error "give <description>".
"""

import json
from typing import Annotated, Any, ClassVar, Literal, Self

from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, Field, SkipValidation, model_validator

from dspark_spark.requests import preparation
from dspark_spark.requests.errors import bad_request, unsupported_parameter

NAME = r"[A-Za-z0-9_.:/-]{1,128}"
"""The pattern of a function's name. None of its characters needs an escape in JSON."""
MAX_STOPS = 16
MAX_STOP_CHARS = 1024
MAX_MESSAGES = 4096
MAX_TOOLS = 2**15  # more than a grammar can compile
MAX_MESSAGE_PARTS = 2**14  # the blocks or the calls of one message
MAX_FIELDS = 1024  # the keys of one object, including unknown ones
MAX_CHOICES = 2048  # `n` and `best_of`, over all prompts of a request
MAX_TOP = 128  # top logprobs at one position
MAX_IDS = 2**18  # the items of a list of token ids: as many as the largest vocabularies have

INT32_MAX = 2**31 - 1


def at_most(max_items: int) -> Any:
    """Return the annotation that every validated list needs: a length limit, and a stop at the first wrong item."""
    return Field(max_length=max_items, fail_fast=True)


def _as_stops(value: object) -> object:
    """Convert `stop` to a list without empty strings, which web forms send when there is no stop string."""
    stops = [value] if isinstance(value, str) else value
    return [stop for stop in stops if stop != ""] if isinstance(stops, list) else stops


def as_text(value: object) -> str | None:
    """Serialize a value that the API defines as a JSON string, since some clients send it parsed."""
    if value is None or isinstance(value, str):
        return value
    return json.dumps(value, ensure_ascii=False, separators=(",", ":"))


def _float_to_int(value: object) -> object:
    """Convert a float such as 16.0 to an integer, since JSON has only one kind of number."""
    return int(value) if isinstance(value, float) and value.is_integer() else value


def _resolve_no_limit(value: object) -> object:
    """Convert -1, by which llama.cpp's clients ask for no limit, to the largest limit."""
    return INT32_MAX if value == -1 else _float_to_int(value)


def as_mode(value: object) -> object:
    """Convert a `tool_choice` that is a string, such as "auto", to an object of that type."""
    return {"type": value} if isinstance(value, str) else value


WHOLE = BeforeValidator(_float_to_int)
"""A validator that accepts 16.0 as 16. It must come after the bounds, or the OpenAPI document would lack them."""

TokenId = Annotated[int, Field(ge=0, le=INT32_MAX), WHOLE]
Positive = Annotated[int, Field(ge=1, le=INT32_MAX)]
Count = Annotated[int, Field(ge=0, le=INT32_MAX)]
TokenBudget = Annotated[Positive, BeforeValidator(_resolve_no_limit, json_schema_input_type=Positive | Literal[-1])]
BudgetOrZero = Annotated[Count, BeforeValidator(_resolve_no_limit, json_schema_input_type=Count | Literal[-1])]
ModelName = Annotated[str, Field(max_length=256)]
Switch = Annotated[bool | None, Field(description="true or false")]
Text = Annotated[str | None, Field(description="a string")]
CacheSalt = Annotated[
    Annotated[str, Field(max_length=1024)] | None, Field(description="a string of at most 1024 characters")
]
Priority = Annotated[
    Annotated[int, Field(ge=-INT32_MAX, le=INT32_MAX), WHOLE] | None,
    Field(description=f"an integer from {-INT32_MAX} to {INT32_MAX}; lower runs first"),
]
TopCount = Annotated[
    Annotated[int, Field(ge=0, le=MAX_TOP), WHOLE] | None, Field(description=f"an integer from 0 to {MAX_TOP}")
]
ChoiceCount = Annotated[
    Annotated[int, Field(ge=1, le=MAX_CHOICES), WHOLE] | None, Field(description=f"an integer from 1 to {MAX_CHOICES}")
]
Variables = Annotated[dict[str, Any] | None, Field(description='an object, for example {"enable_thinking": false}')]
# `chat/messages.py` validates content, since pydantic's errors would name every member of the union.
Content = Annotated[
    SkipValidation[str | list[dict[str, Any]] | None], Field(description="a string or a list of content parts")
]
Mode = Literal["auto", "none", "required"]
Name = Annotated[str, Field(pattern=f"^{NAME}$")]
NAME_DESCRIPTION = "a name of 1 to 128 letters, digits and _ . : / -"
Absent = Annotated[list[object], at_most(0)] | None
"""A nested field of another API, which is refused since ignoring it would change the answer. Null or [] passes."""
ToolType = Annotated[str, Field(description='"function" or "custom"; a tool of another type is ignored')]
TruncationSide = Literal["left", "right"]
"""The side of a prompt that is cut off, so "left" keeps its end."""
Effort = Annotated[
    str | None,
    AfterValidator(lambda effort: "none" if effort == "off" else effort),
    Field(description='a string; "none" or "off" switches reasoning off, and an effort such as "low" limits it'),
]
ReasoningTokens = Annotated[
    Annotated[int, Field(ge=-1, le=INT32_MAX), WHOLE] | None,
    Field(description=f"a number of reasoning tokens, from 0 to {INT32_MAX}, or -1 for no limit"),
]
Verbosity = Annotated[str | None, Field(description='a string; any but "medium" is ignored')]
FormatType = Annotated[
    Literal["text", "json_object", "json_schema"], Field(description='"text", "json_object" or "json_schema"')
]
_Stop = Annotated[str, Field(max_length=MAX_STOP_CHARS)]
_Stops = Annotated[list[_Stop], at_most(MAX_STOPS)]
Stops = Annotated[_Stops, BeforeValidator(_as_stops, json_schema_input_type=_Stop | _Stops)]
STOPS = f"a string of at most {MAX_STOP_CHARS} characters, or a list of at most {MAX_STOPS} of them"
Arguments = Annotated[
    str | None,
    BeforeValidator(as_text, json_schema_input_type=str | dict[str, Any] | None),
    Field(description="a JSON object, in a string or not"),
]

# These texts are field descriptions. An error tells the client to give what they describe.
BUDGET = f"an integer from 1 to {INT32_MAX}, or -1 for the rest of the context"
TOOLS = f"a list of at most {MAX_TOOLS} functions"
TOOL_LIMIT = at_most(MAX_TOOLS)
"""The bound on a list of tools."""
MODEL = "the model's name, a string of at most 256 characters"
MESSAGES = f"a list of 1 to {MAX_MESSAGES} objects, each with a role and a content"


def optional(allowed: str) -> Any:
    """Return a field that defaults to None. An invalid value gets the error "give <allowed>"."""
    return Field(default=None, description=allowed)


class StrictModel(BaseModel):
    """Strict types; unknown fields are kept apart."""

    # A validator is built at its first use, since a server seldom gets requests of every API.
    model_config = ConfigDict(strict=True, extra="allow", frozen=True, allow_inf_nan=False, defer_build=True)

    @model_validator(mode="before")
    @classmethod
    def _count_against_limits(cls, raw_value: object) -> object:
        """Count this object against the request's limits. Running Python here also lets other threads get the GIL."""
        preparation.count_parts()
        if isinstance(raw_value, dict) and len(raw_value) > MAX_FIELDS:
            message = f"an object of the request has {len(raw_value)} fields, and may have {MAX_FIELDS}; send fewer"
            raise bad_request(message, None, "too_many_parts")
        return raw_value


class ClosedModel(StrictModel):
    """A request that refuses every unknown field with a value, since any of them might be meant to change the answer.

    Null and empty values ask for nothing. False and 0 do, as in `normalized: false`.
    """

    advice: ClassVar[str]
    """The end of the refusal, which says how to do without the field."""

    @model_validator(mode="after")
    def _refuse_unknown_fields(self) -> Self:
        for name, value in (self.model_extra or {}).items():
            if value not in (None, "", [], {}):
                raise unsupported_parameter(name, remedy=f"remove it; {self.advice}")
        return self


def require_agreement(**value_by_field: bool | None) -> bool | None:
    """Return the value that several APIs' fields give to one switch, or None. Raises ApiError 400 if they disagree."""
    given = {name: value for name, value in value_by_field.items() if value is not None}
    if len(set(given.values())) > 1:
        raise bad_request(f"{' and '.join(given)} contradict each other; send only one", next(iter(given)))
    return next(iter(given.values()), None)
