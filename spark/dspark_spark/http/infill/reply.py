"""Builds the answer of POST /infill, llama.cpp's route for code completion, whole or as server-sent events."""

from collections.abc import Sequence

import msgspec

from dspark_spark.engine.api import Delta
from dspark_spark.http.chunks import Timings
from dspark_spark.http.generation import ChoiceState
from dspark_spark.http.infill.request import InfillRequest
from dspark_spark.http.stream import event
from dspark_spark.http.timings import timings_of
from dspark_spark.monitoring.finish_reasons import FINISH_LENGTH
from dspark_spark.requests.errors import ApiError


class Piece(msgspec.Struct, kw_only=True):
    """An event of a stream, but the last."""

    index: int = 0
    content: str = ""
    tokens: Sequence[int] = ()
    stop: bool = False


class Infill(Piece, kw_only=True):
    """A whole answer, or without its text the last event of a stream."""

    model: str
    stop_type: str
    stopping_word: str
    truncated: bool
    tokens_predicted: int
    tokens_evaluated: int
    tokens_cached: int
    timings: Timings


class InfillReply:
    """The `stream.ReplyFormat` of /infill. `truncated` says that text was left out of the prompt."""

    def __init__(self, model: str, fields: InfillRequest, truncated: bool) -> None:
        self._model = model
        self._fields = fields
        self._truncated = truncated

    def opening(self) -> bytes:
        return b""

    def events(self, state: ChoiceState, delta: Delta) -> bytes:
        return event(Piece(content=delta.text, tokens=delta.token_ids))

    def heartbeat(self, choices: Sequence[ChoiceState]) -> bytes:
        return event(Piece())

    def closing(self, choices: Sequence[ChoiceState]) -> bytes:
        return event(self._final_object(choices[0], "", ()))

    def failure(self, error: ApiError) -> bytes:
        return event(error.body)

    def whole(self, choices: Sequence[ChoiceState]) -> object:
        state = choices[0]
        return self._final_object(state, "".join(state.text), state.token_ids if self._fields.return_tokens else ())

    def _final_object(self, state: ChoiceState, text: str, tokens: Sequence[int]) -> object:
        """Return the final `Infill` object, or only its `response_fields` if the request names any."""
        stop_string = state.stop_reason if isinstance(state.stop_reason, str) else ""
        stop_type = "word" if stop_string else "eos"
        if state.finish_reason == FINISH_LENGTH:
            stop_type = "limit"
        answer = Infill(
            content=text,
            tokens=tokens,
            stop=True,
            model=self._model,
            stop_type=stop_type,
            stopping_word=stop_string,
            truncated=self._truncated,
            tokens_predicted=len(state.token_ids),
            tokens_evaluated=len(state.request.prompt_ids),
            tokens_cached=state.cached_tokens,
            timings=timings_of([state]),
        )
        if not (names := self._fields.response_fields):
            return answer
        values = msgspec.to_builtins(answer)
        values |= {f"timings/{name}": value for name, value in values["timings"].items()}
        return {name: values[name] for name in names if name in values}
