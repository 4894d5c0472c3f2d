"""The results of the Python API, and how they are read from the HTTP API's answers."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

ANSWER_FORMAT = {"stream": False, "return_token_ids": True, "return_tokens_as_token_ids": True}
"""The fields of a request that give its answer the form which `read_answer` expects."""


@dataclass
class Logprob:
    """A token's logprob at one position. `rank` counts from 1, and may be None outside the requested top tokens."""

    logprob: float
    rank: int | None = None
    decoded_token: str | None = None


@dataclass
class CompletionOutput:
    """One of the `n` texts that were generated for a prompt."""

    index: int
    text: str
    token_ids: list[int]
    finish_reason: str
    stop_reason: int | str | None = None
    logprobs: list[dict[int, Logprob]] | None = None
    """The logprobs by token id, for each of `token_ids`. As in vLLM, the sampled token is the first entry."""
    cumulative_logprob: float | None = None
    reasoning: str | None = None
    """A chat's reasoning, which is not part of `text`."""
    tool_calls: list[dict[str, Any]] = field(default_factory=list)
    """A chat's tool calls in OpenAI's format, which are not part of `text`."""


@dataclass
class RequestOutput:
    """The result for one prompt or conversation."""

    prompt: str | None
    """The prompt if it was given as a text."""
    request_id: str = ""
    prompt_token_ids: list[int] = field(default_factory=list)
    outputs: list[CompletionOutput] = field(default_factory=list)
    prompt_logprobs: list[dict[int, Logprob] | None] | None = None
    num_cached_tokens: int = 0
    speculation: dict[str, Any] = field(default_factory=dict)
    """The counts of drafted and accepted tokens, as in the HTTP API."""
    error: str | None = None
    """The reason why there are no outputs. It is set only with `raise_errors=False`, or in an exception's results."""
    system_fingerprint: str = ""
    """The name of the weights and the settings that have answered, as in the HTTP API."""

    @property
    def finished(self) -> bool:
        """Whether the prompt has its outputs."""
        return self.error is None

    def all_logprobs(self) -> list[tuple[int, Logprob]]:
        """Return every logprob of the prompt and the outputs, each with its token id."""
        positions = list(self.prompt_logprobs or ())
        for output in self.outputs:
            positions += output.logprobs or ()
        return [entry for position in positions if position for entry in position.items()]


def read_answer(answer: Mapping[str, Any], prompt: str | None, top_count: int) -> RequestOutput:
    """Convert an answer of the chat route or the completions route. The logprobs have no `decoded_token` yet.

    `top_count` is the number of top logprobs that were requested.
    """
    first_choice = answer["choices"][0]
    prompt_fields = answer if "message" in first_choice else first_choice
    prompt_logprobs = prompt_fields.get("prompt_logprobs")
    if prompt_logprobs is not None:
        prompt_logprobs = [_read_prompt_position(position) for position in prompt_logprobs]
    return RequestOutput(
        prompt=prompt,
        request_id=answer["id"],
        prompt_token_ids=prompt_fields["prompt_token_ids"],
        outputs=[_read_choice(choice, top_count) for choice in answer["choices"]],
        prompt_logprobs=prompt_logprobs,
        num_cached_tokens=answer["usage"]["prompt_tokens_details"]["cached_tokens"],
        speculation=answer.get("speculation") or {},
        system_fingerprint=answer["system_fingerprint"],
    )


def _read_prompt_position(entries: Mapping[str, Any] | None) -> dict[int, Logprob] | None:
    if entries is None:
        return None
    return {int(token_id): Logprob(entry["logprob"], entry["rank"]) for token_id, entry in entries.items()}


def _read_choice(choice: Mapping[str, Any], top_count: int) -> CompletionOutput:
    message = choice.get("message", {})
    output = CompletionOutput(
        index=choice["index"],
        text=choice.get("text") or message.get("content") or "",
        token_ids=choice["token_ids"],
        finish_reason=choice["finish_reason"],
        stop_reason=choice.get("stop_reason"),
        reasoning=message.get("reasoning"),
        tool_calls=message.get("tool_calls") or [],
    )
    if logprobs := choice.get("logprobs"):
        output.logprobs = []
        output.cumulative_logprob = 0.0
        for token, logprob, top_logprobs in _positions(logprobs):
            if logprob is None:  # the first token of an echo
                continue
            ranked = enumerate(list(top_logprobs.items())[:top_count], start=1)  # the chosen token may follow them
            position = {_token_id(token): Logprob(logprob)}
            position.update({_token_id(name): Logprob(value, rank) for rank, (name, value) in ranked})
            output.logprobs.append(position)
            output.cumulative_logprob += logprob
    return output


def _positions(logprobs: Mapping[str, Any]) -> Iterable[tuple[str, float | None, dict[str, float]]]:
    """Return each position's token, its logprob and the top tokens' logprobs, from the format of either route."""
    if "content" not in logprobs:
        return zip(logprobs["tokens"], logprobs["token_logprobs"], logprobs["top_logprobs"], strict=True)
    return [
        (entry["token"], entry["logprob"], {top["token"]: top["logprob"] for top in entry["top_logprobs"]})
        for entry in logprobs["content"]
    ]


def _token_id(name: str) -> int:
    return int(name.removeprefix("token_id:"))
