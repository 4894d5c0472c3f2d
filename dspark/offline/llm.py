"""The class `LLM`, which generates text for batches of prompts in a Python program."""

from __future__ import annotations

import operator
import os
import threading
import warnings
import weakref
from collections.abc import Iterable, Mapping, Sequence
from contextlib import closing
from http import HTTPStatus
from typing import Any, Self

from tqdm import tqdm

from dspark.offline.engine_client import EngineClient
from dspark.offline.images import inline_images
from dspark.offline.outputs import ANSWER_FORMAT, RequestOutput, read_answer
from dspark.offline.params import SamplingParams

Prompt = str | Mapping[str, Any]
"""A text, `{"prompt": text}` or `{"prompt_token_ids": ids}`."""
Conversation = Sequence[Mapping[str, Any]]
Params = SamplingParams | Sequence[SamplingParams] | None

_SERVER_OPTIONS = ("host", "port", "api_key", "api_key_file", "allowed_host", "allowed_origins", "detach")
_PAIRING_OPTIONS = ("invite", "join_listen", "lenders", "compute")


class _ProgressBar(tqdm):  # type: ignore[misc]
    """A tqdm without its monitor thread and its multiprocessing lock, whose helper process would stay behind."""

    monitor_interval = 0


_ProgressBar.set_lock(threading.RLock())


class LLM:
    """A model with its drafter, loaded in a child process.

    `model` and the keyword `options` are those of `dspark serve`, with `_` for `-`. `quiet` hides the engine's log.
    The constructor raises ValueError for a wrong model or option. The child ends with `close`, with a `with` block,
    when this object is garbage collected, or with the caller's process.
    """

    def __init__(self, model: str | os.PathLike[str] | None = None, *, quiet: bool = False, **options: Any) -> None:
        given = {name: value for name, value in {"model": model, **options}.items() if value is not None}
        for name in _SERVER_OPTIONS:
            if name in given:
                raise ValueError(f"{name}: an LLM serves no HTTP: leave it out, or run `dspark serve`")
        if not any(given.get(name) for name in _PAIRING_OPTIONS):
            given["join_listen"] = "off"  # a script must not take the port, and the paired machines, of a server
        self._engine = EngineClient({"log_level": "warning", **given}, quiet=quiet)
        self._finalizer = weakref.finalize(self, self._engine.close)
        try:
            self._engine.wait_ready()
        except BaseException:
            self.close()
            raise

    def generate(
        self,
        prompts: Prompt | Iterable[Prompt],
        sampling_params: Params = None,
        *,
        use_tqdm: bool = True,
        raise_errors: bool = True,
    ) -> list[RequestOutput]:
        """Continue one prompt or a batch, without a chat template, and return the results in the same order.

        `sampling_params` is one object for all prompts, or a list with one for each. An invalid request raises
        ValueError and cancels the batch, unless `raise_errors` is False: then only its result has an `error`.
        """
        batch = [prompts] if isinstance(prompts, str | Mapping) else prompts
        inputs = [{"prompt": _read_prompt(prompt)} for prompt in batch]
        bodies = _add_sampling_fields(inputs, sampling_params, is_chat=False)
        return self._run("/v1/completions", bodies, use_tqdm, raise_errors)

    def chat(
        self,
        messages: Conversation | Iterable[Conversation],
        sampling_params: Params = None,
        *,
        use_tqdm: bool = True,
        raise_errors: bool = True,
        tools: Sequence[Mapping[str, Any]] | None = None,
        tool_choice: str | Mapping[str, Any] | None = None,
        chat_template_kwargs: Mapping[str, Any] | None = None,
        add_generation_prompt: bool | None = None,
        continue_final_message: bool | None = None,
    ) -> list[RequestOutput]:
        """Answer one conversation or a batch, as `generate` does. The further arguments are those of the HTTP API.

        Besides that API's image parts, a message may have `{"type": "image_pil", "image_pil": image}` with a PIL image,
        or `{"type": "image", "image": image}` with a PIL image, a `pathlib.Path` or the bytes of a file.
        """
        if isinstance(messages, str | Mapping):
            raise TypeError('a conversation is a list of messages, such as [{"role": "user", "content": "Hello"}]')
        items = list(messages)
        conversations = [items] if items and isinstance(items[0], Mapping) else items
        shared_fields = {
            "tools": tools,
            "tool_choice": tool_choice,
            "chat_template_kwargs": chat_template_kwargs,
            "add_generation_prompt": add_generation_prompt,
            "continue_final_message": continue_final_message,
        }
        inputs = [{"messages": inline_images(conversation), **shared_fields} for conversation in conversations]
        bodies = _add_sampling_fields(inputs, sampling_params, is_chat=True)
        return self._run("/v1/chat/completions", bodies, use_tqdm, raise_errors)

    def close(self) -> None:
        """Unload the model, and wait until its processes have ended."""
        self._finalizer()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def _run(self, path: str, bodies: list[dict[str, Any]], use_tqdm: bool, raise_errors: bool) -> list[RequestOutput]:
        results: dict[int, RequestOutput] = {}
        ignored_fields = set()
        generated_tokens = 0
        with (
            _ProgressBar(total=len(bodies), desc="Generating", unit="prompt", miniters=1, disable=not use_tqdm) as bar,
            closing(self._engine.post_all(path, bodies)) as replies,
        ):
            for index, reply in replies:
                prompt = bodies[index].get("prompt")
                prompt_text = prompt if isinstance(prompt, str) else None
                if reply.status == HTTPStatus.OK:
                    top_count = bodies[index].get("top_logprobs", bodies[index].get("logprobs", 0))
                    results[index] = read_answer(reply.body, prompt_text, top_count)
                    generated_tokens += reply.body["usage"]["completion_tokens"]
                elif raise_errors:
                    error_type = ValueError if reply.status < HTTPStatus.INTERNAL_SERVER_ERROR else RuntimeError
                    raise error_type(f"prompt {index}: {reply.body['error']['message']}")
                else:
                    results[index] = RequestOutput(prompt_text, error=reply.body["error"]["message"])
                ignored_fields.update(reply.ignored_fields.replace(",", " ").split())
                bar.set_postfix_str(f"{generated_tokens} tokens", refresh=False)
                bar.update()
        if ignored_fields:
            warnings.warn(f"these parameters had no effect: {', '.join(sorted(ignored_fields))}", stacklevel=3)
        self._decode_logprobs(results.values())
        return [results[index] for index in range(len(bodies))]

    def _decode_logprobs(self, results: Iterable[RequestOutput]) -> None:
        """Fill in `decoded_token`. The HTTP API names a token either by its id or by its text, and vLLM has both."""
        entries = [entry for result in results for entry in result.all_logprobs()]
        if not entries:
            return
        token_ids = list({token_id for token_id, _ in entries})
        with closing(self._engine.post_all("/detokenize", [{"tokens": [one]} for one in token_ids])) as replies:
            texts = {token_ids[index]: reply.body.get("prompt") for index, reply in replies}
        for token_id, logprob in entries:
            logprob.decoded_token = texts[token_id]


def _read_prompt(prompt: Prompt) -> str | list[int]:
    """Return the text or the token ids. Nothing else may pass, since the route takes a nested list for a batch."""
    if isinstance(prompt, str):
        return prompt
    if isinstance(prompt, Mapping) and "multi_modal_data" in prompt:
        raise TypeError('`generate` takes no images: give `chat` a part {"type": "image_pil", "image_pil": image}')
    if isinstance(prompt, Mapping) and len(prompt) == 1:
        if isinstance(text := prompt.get("prompt"), str):
            return text
        if "prompt_token_ids" in prompt:
            return [operator.index(token_id) for token_id in prompt["prompt_token_ids"]]
    raise TypeError(
        f'a prompt is a text or {{"prompt_token_ids": [...]}}, and `chat` takes messages: got {prompt!r:.80}'
    )


def _add_sampling_fields(inputs: Sequence[Mapping[str, Any]], params: Params, *, is_chat: bool) -> list[dict[str, Any]]:
    """Return the body of a request for each of `inputs`."""
    if params is None or isinstance(params, SamplingParams):
        fields = [(params or SamplingParams()).to_request_fields(is_chat=is_chat)] * len(inputs)
    elif all(isinstance(one, SamplingParams) for one in params):
        fields = [one.to_request_fields(is_chat=is_chat) for one in params]
    else:
        raise TypeError("sampling_params must be dspark's SamplingParams, or a list of them")
    if len(fields) != len(inputs):
        raise ValueError(f"there are {len(inputs)} prompts and {len(fields)} SamplingParams: give one, or one for each")
    return [{**prompt, **sampling, **ANSWER_FORMAT} for prompt, sampling in zip(inputs, fields, strict=True)]
