"""Runs the requests of one call of `LLM.generate` or `LLM.chat`.

Each prompt (a *row*) becomes a request of the HTTP API, which is sent through pipes to the engine's process.

Invariants:

- A prompt is converted only when the engine can accept it, so the images of waiting prompts take no memory.
- With `raise_errors`, all prompts are validated before anything is generated.
- Any exception that ends a batch has the results so far in its attribute `results`.
"""

import threading
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Any

from tqdm import tqdm

from dspark.offline.engine_client import EngineClient, InProcessReply, InProcessRequest, encode
from dspark.offline.outputs import ANSWER_FORMAT, RequestOutput, read_answer
from dspark.offline.params import SamplingParams

UNFINISHED = "the batch ended before this prompt was finished"
_CHECK_BAR_DELAY_S = 1.0
"""The time after which the validation of a batch shows its progress."""


class _ProgressBar(tqdm):  # type: ignore[misc]
    """A tqdm without its monitor thread and its multiprocessing lock, whose helper process would stay behind."""

    monitor_interval = 0


_ProgressBar.set_lock(threading.RLock())


@dataclass(frozen=True, slots=True)
class OfflineRow:
    """One prompt or conversation. `sampling_fields` holds its `params` as fields of an HTTP request."""

    prompt: Any
    params: SamplingParams
    sampling_fields: Mapping[str, Any]

    @property
    def prompt_text(self) -> str | None:
        text = self.prompt.get("prompt") if isinstance(self.prompt, Mapping) else self.prompt
        return text if isinstance(text, str) else None


@dataclass
class OfflineBatch:
    """The rows of a call, and their results. `read_prompt` converts a prompt to request fields for the route `path`."""

    engine: EngineClient
    path: str
    rows: Sequence[OfflineRow]
    read_prompt: Callable[[Any], Mapping[str, Any]]
    raise_errors: bool
    chat_template: str | None = None
    _results: list[RequestOutput] = field(init=False)
    _ignored_fields: set[str] = field(init=False, default_factory=set)
    _generated_tokens: int = field(init=False, default=0)

    def __post_init__(self) -> None:
        self._results = [RequestOutput(row.prompt_text, error=UNFINISHED) for row in self.rows]

    def run(self, *, use_tqdm: bool) -> list[RequestOutput]:
        """Return a result for each row. Any exception gets the same list as its attribute `results`."""
        bar_options = {"total": len(self.rows), "unit": "prompt", "miniters": 1, "disable": not use_tqdm}
        try:
            with self.engine.running_batch():
                if self.raise_errors and len(self.rows) > 1:
                    with _ProgressBar(desc="Checking", delay=_CHECK_BAR_DELAY_S, **bar_options) as bar:
                        self._send_rows(bar, validate_only=True)
                with _ProgressBar(desc="Generating", **bar_options) as bar:
                    self._send_rows(bar, validate_only=False)
            self._decode_logprobs()
            if self._ignored_fields:
                names = ", ".join(sorted(self._ignored_fields))
                warnings.warn(f"these parameters had no effect: {names}", stacklevel=3)
        except BaseException as error:
            self._attach_results(error)
            raise
        return self._results

    def _send_rows(self, bar: _ProgressBar, *, validate_only: bool) -> None:
        def on_reply(index: int, reply: InProcessReply) -> None:
            if reply.status != HTTPStatus.OK:
                self._results[index].error = reply.error_message
                if self.raise_errors:
                    raise reply.to_exception(f"prompt {index}")
            elif not validate_only:
                self._store_answer(index, reply)
                bar.set_postfix_str(f"{self._generated_tokens} tokens", refresh=False)
            bar.update()

        self.engine.exchange(self._make_requests(bar, validate_only=validate_only), on_reply)

    def _make_requests(self, bar: _ProgressBar, *, validate_only: bool) -> Iterator[tuple[int, InProcessRequest]]:
        for index, row in enumerate(self.rows):
            try:
                body = encode({**self.read_prompt(row.prompt), **row.sampling_fields, **ANSWER_FORMAT})
            except Exception as error:  # Pillow's decoders raise many types
                self._results[index].error = str(error) or type(error).__name__
                if self.raise_errors:
                    error.add_note(f"This is the error of prompt {index}.")
                    raise
                bar.update()
                continue
            asked_choices = row.sampling_fields.get("n")
            choices = max(asked_choices, 1) if isinstance(asked_choices, int) else 1
            yield index, InProcessRequest(self.path, body, choices, validate_only, self.chat_template)

    def _store_answer(self, index: int, reply: InProcessReply) -> None:
        row = self.rows[index]
        top_count = row.sampling_fields.get("top_logprobs", row.sampling_fields.get("logprobs", 0))
        result = read_answer(reply.body, row.prompt_text, top_count)
        if not row.params.detokenize:
            for output in result.outputs:
                output.text = ""
        self._results[index] = result
        self._generated_tokens += reply.body["usage"]["completion_tokens"]
        self._ignored_fields.update(reply.ignored_fields.replace(",", " ").split())

    def _decode_logprobs(self) -> None:
        """Fill in `decoded_token`. The HTTP API names a token either by its id or by its text, and vLLM has both."""
        results = [result for row, result in zip(self.rows, self._results, strict=True) if row.params.detokenize]
        entries = [entry for result in results for entry in result.all_logprobs()]
        if not entries:
            return
        token_ids = {token_id for token_id, _ in entries}
        bodies = {token: encode({"tokens": [token], "skip_special_tokens": True}) for token in token_ids}
        requests = ((token, InProcessRequest("/detokenize", body)) for token, body in bodies.items())
        replies: dict[int, InProcessReply] = {}
        self.engine.exchange(requests, replies.__setitem__)
        for token_id, logprob in entries:
            logprob.decoded_token = replies[token_id].body.get("prompt")

    def _attach_results(self, error: BaseException) -> None:
        vars(error)["results"] = self._results
        if finished := [result for result in self._results if result.finished]:
            error.add_note(
                f"{len(finished)} of {len(self.rows)} prompts were finished. Their results are in this exception's "
                "attribute `results`, which in a notebook is `sys.last_value.results`."
            )
        with suppress(RuntimeError, KeyboardInterrupt):  # neither a dead engine nor a second Ctrl-C may replace `error`
            self._decode_logprobs()
