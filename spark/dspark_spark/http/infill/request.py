"""The body of POST /infill, llama.cpp's route for fill-in-the-middle (FIM) code completion.

`optional(text)` declares a field that defaults to None, and whose error message is "give <text>". A `TokenForcer` lets
the server replace a sampled token, which is how `n_indent` ends the text.
"""

import re
from copy import replace
from typing import Annotated, Self

from msgspec import Struct
from pydantic import Field

from dspark_spark.engine.api import TokenBan, TokenForcer
from dspark_spark.http.infill.fim_tokens import FimTokens
from dspark_spark.requests import field_types, generation_fields
from dspark_spark.requests.field_types import StrictModel, at_most, optional
from dspark_spark.requests.prompts import Ids

_MAX_FILES = _MAX_INDENT = 1024
_MAX_FIELDS = 64
_RANDOM_SEED = 2**32 - 1
"""The unsigned form of llama.cpp's seed -1, which asks for a random seed."""


class ExtraFile(StrictModel):
    """Other code of the project."""

    filename: field_types.Text = None
    text: Annotated[str, Field(description="a string")]


class InfillRequest(generation_fields.GenerationFields):
    """Body of POST /infill. `prompt` is the end of the prefix: editors send the cursor's line there."""

    input_prefix: Annotated[str, Field(description="the text before the gap")]
    input_suffix: Annotated[str, Field(description="the text after the gap")]
    input_extra: Annotated[list[ExtraFile], at_most(_MAX_FILES)] | None = optional(
        f"a list of at most {_MAX_FILES} objects with filename and text"
    )
    prompt: field_types.Text = None
    n_indent: Annotated[int, Field(ge=0, le=_MAX_INDENT)] | None = optional(f"an integer from 0 to {_MAX_INDENT}")
    return_tokens: field_types.Switch = None
    response_fields: Annotated[list[str], at_most(_MAX_FIELDS)] | None = optional(
        f'a list of at most {_MAX_FIELDS} names, such as "content" or "timings/prompt_n"'
    )

    def requested_max_tokens(self) -> int | None:
        return super().requested_max_tokens() if self.n_predict is None or self.n_predict < 0 else self.n_predict

    def normalized(self) -> Self:
        """Return a copy in which llama.cpp's seed and penalty are converted to the fields that all routes share."""
        seed = None if self.seed == _RANDOM_SEED else self.seed
        penalty = self.repeat_penalty or self.repetition_penalty
        return self.model_copy(update={"seed": seed, "repetition_penalty": penalty})

    def fitted_prompt(self, fim_tokens: FimTokens, budget: int) -> tuple[Ids, bool]:
        """Return the prompt, truncated to `budget` tokens as editors expect, and whether text was left out."""
        files = [(file.filename or "", file.text) for file in self.input_extra or ()]
        prefix = self.input_prefix + (self.prompt or "")
        in_steps = self.truncate_prompt_tokens in (None, -1)
        return next(fim_tokens.prompts([prefix], self.input_suffix, budget, files, in_steps=in_steps))

    def make_indentation_forcer(self, fim_tokens: FimTokens) -> TokenForcer | None:
        """Return a forcer that ends the text at a line with less indentation than `n_indent`, if that is set."""
        if not self.n_indent or self.ignore_eos:
            return None
        return _IndentationForcer(fim_tokens, re.compile(rb"\n[ \t]{0,%d}\S" % (self.n_indent - 1)), self.n_indent)


class _IndentationForcer(Struct, frozen=True):
    """Forces a stop token at the first line with too little indentation.

    `dedent_pattern` matches the start of such a line. `line_start` holds the current line from its line break on, and
    is empty once the line is indented enough.
    """

    fim_tokens: FimTokens
    dedent_pattern: re.Pattern[bytes]
    min_indent: int
    line_start: bytes = b""

    def substitute(self, token: int) -> int:
        text = self._line_with_token(token)
        dedent_match = self.dedent_pattern.search(text)
        # A token that also ends the line before is kept, and the next one ends the text.
        return self.fim_tokens.stop_ids[0] if dedent_match and not text[: dedent_match.start()].strip() else token

    def replacing(self, token: int, ban: TokenBan | None) -> tuple[TokenForcer, TokenBan | None]:
        return self, ban

    def after(self, token: int) -> TokenForcer:
        text = self._line_with_token(token)
        if dedent_match := self.dedent_pattern.search(text):
            return replace(self, line_start=dedent_match[0])
        _, newline, line = text.rpartition(b"\n")
        return replace(self, line_start=newline + line if newline and len(line) < self.min_indent else b"")

    def _line_with_token(self, token: int) -> bytes:
        return self.line_start + self.fim_tokens.tokenizer.decode_bytes((token,))
