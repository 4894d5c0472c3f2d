"""The class `LLM`, which generates text for batches of prompts in a Python program."""

import operator
import os
import random
import weakref
from collections.abc import Iterable, Mapping, Sequence
from numbers import Integral
from typing import Any, Literal, Self
from urllib.parse import urlencode

from dspark.models.files.lora_advice import MERGE_FIRST
from dspark.offline.batch import OfflineBatch, OfflineRow
from dspark.offline.engine_client import EngineClient
from dspark.offline.images import inline_images
from dspark.offline.keywords import to_engine_options
from dspark.offline.outputs import RequestOutput
from dspark.offline.params import SamplingParams
from dspark.process.http_client import is_embedding_card

Prompt = str | Sequence[int] | Mapping[str, Any]
"""A text, a list of token ids, `{"prompt": text}` or `{"prompt_token_ids": ids}`."""
Conversation = Sequence[Mapping[str, Any]]
Params = SamplingParams | Sequence[SamplingParams] | None

_SEED_BITS = 63


class LLM:
    """A model with its drafter, loaded in a child process.

    `model` and the keyword `options` mean the same as in `dspark serve`, with `_` for `-`.
    `quiet` hides the engine's log.
    `seed` makes a script repeatable, by giving each request that has no seed the next seed of a fixed sequence.

    The constructor raises ValueError for a wrong model or option. The child ends with `close`, with a `with` block,
    when this object is garbage collected, or with the caller's process.
    """

    def __init__(
        self,
        model: str | os.PathLike[str] | None = None,
        *,
        quiet: bool = False,
        seed: int | None = None,
        **options: Any,
    ) -> None:
        self._seeds = None if seed is None else random.Random(operator.index(seed))
        has_template_text = _is_jinja(options.get("chat_template"))  # the option of `serve` takes only a file
        self._chat_template: str | None = options.pop("chat_template") if has_template_text else None
        self._engine = EngineClient(to_engine_options({"model": model, **options}), quiet=quiet)
        self._is_trained = options.get("weights_dir") is not None
        self._finalizer = weakref.finalize(self, self._engine.close)
        try:
            self._engine.wait_ready()
            card = self._engine.call("/v1/models")["data"][0]
            if is_embedding_card(card):
                raise ValueError(
                    f"{card['id']} is an embedding model or a reranker, which generates no text: "
                    "name a language model, or give this one to `dspark run-batch` or `dspark serve`"
                )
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
        lora_request: None = None,
    ) -> list[RequestOutput]:
        """Continue one prompt or a batch, without a chat template, and return the results in the same order.

        `sampling_params` is one object for all prompts, or a list with one for each. An invalid request raises
        ValueError before anything is generated, unless `raise_errors` is False: then only its result has an `error`.
        An exception that ends the batch, KeyboardInterrupt included, has the results so far in its attribute `results`.
        """
        _refuse_adapter(lora_request)
        items = [prompts] if isinstance(prompts, str | bytes | Mapping) else list(prompts)
        rows = self._make_rows([items] if items and _is_token_ids(items) else items, sampling_params, is_chat=False)
        return OfflineBatch(self._engine, "/v1/completions", rows, _read_prompt, raise_errors).run(use_tqdm=use_tqdm)

    def chat(
        self,
        messages: Conversation | Iterable[Conversation],
        sampling_params: Params = None,
        use_tqdm: bool = True,
        *,
        raise_errors: bool = True,
        tools: Sequence[Mapping[str, Any]] | None = None,
        tool_choice: str | Mapping[str, Any] | None = None,
        chat_template_kwargs: Mapping[str, Any] | None = None,
        add_generation_prompt: bool | None = None,
        continue_final_message: bool | None = None,
        chat_template: str | None = None,
        chat_template_content_format: str = "auto",
        lora_request: None = None,
    ) -> list[RequestOutput]:
        """Answer one conversation or a batch, as `generate` does. The further arguments are those of the HTTP API.

        Besides that API's image parts, a message may have `{"type": "image_pil", "image_pil": image}` with a PIL image,
        or `{"type": "image", "image": image}` with a PIL image, a `pathlib.Path` or the bytes of a file.

        `chat_template` is the text of a Jinja template for this call. vLLM's `chat_template_content_format` has no
        effect, because dspark finds out which format a template takes.
        """
        _refuse_adapter(lora_request)
        if chat_template is not None and not _is_jinja(chat_template):
            raise ValueError("chat_template: give the text of a Jinja template, and not a name or a path")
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

        def read_conversation(conversation: object) -> dict[str, Any]:
            return {"messages": inline_images(conversation), **shared_fields}

        rows = self._make_rows(conversations, sampling_params, is_chat=True)
        template = chat_template or self._chat_template
        batch = OfflineBatch(self._engine, "/v1/chat/completions", rows, read_conversation, raise_errors, template)
        return batch.run(use_tqdm=use_tqdm)

    def get_default_sampling_params(self) -> SamplingParams:
        """Return the values that a request gets for the parameters that it leaves out."""
        defaults = self._engine.call("/props")["default_generation_settings"]["params"]
        max_tokens = defaults.pop("n_predict")  # that route has llama.cpp's names
        defaults["max_tokens"] = max_tokens if max_tokens > 0 else "auto"
        defaults["repetition_penalty"] = defaults.pop("repeat_penalty")
        return SamplingParams(**defaults)

    def reload_weights(self, weights_path: str | os.PathLike[str]) -> dict[str, str]:
        """Load the checkpoint in a folder within `weights_dir`, at which a relative path starts.

        Return its `weights_digest`, `model_identity` and `system_fingerprint`. A batch of another thread first ends
        with the old weights. For a bad checkpoint this raises ValueError, and the old weights stay.
        """
        return self.collective_rpc("reload_weights", kwargs={"weights_path": weights_path})[0]

    def collective_rpc(
        self,
        method: str,
        timeout: float | None = None,
        args: Sequence[object] = (),
        kwargs: Mapping[str, object] | None = None,
    ) -> list[dict[str, str]]:
        """Call `reload_weights` as a program for vLLM does. There is no other `method`."""
        self._require_weights_dir()
        body = {"method": method, "timeout": timeout, "args": args, "kwargs": kwargs or {}}
        return list(self._engine.call_between_batches("/collective_rpc", body)["results"])

    def pause_generation(self, *, mode: Literal["abort", "wait"] = "abort", clear_cache: bool = True) -> None:
        """Abort another thread's batch or wait for it, and make later batches raise until `resume_generation`."""
        self._require_weights_dir()
        path = f"/pause?{urlencode({'mode': mode, 'clear_cache': bool(clear_cache)})}"
        if mode == "abort":  # also each further batch that another thread begins first
            self._engine.call_between_batches(path, {}, while_waiting=lambda: self._engine.call("/abort_requests", {}))
        else:
            self._engine.call_between_batches(path, {})

    def resume_generation(self) -> None:
        """End a pause."""
        self._require_weights_dir()
        self._engine.call("/resume", {})

    def is_paused(self) -> bool:
        return self._is_trained and bool(self._engine.call("/is_paused")["is_paused"])

    def abort_requests(self) -> None:
        """End another thread's batch. Its unfinished outputs have their tokens so far, and `finish_reason` "abort"."""
        self._require_weights_dir()
        self._engine.call_until_batch_ends("/abort_requests", {})

    def reset_prefix_cache(self, reset_running_requests: bool = False) -> bool:
        """Clear the prefix cache in memory, and return whether that was done. New weights clear it by themselves.

        Another thread's batch prevents it, unless `reset_running_requests` lets its requests compute their text again.
        """
        self._require_weights_dir()
        path = f"/reset_prefix_cache?reset_running_requests={bool(reset_running_requests)}"
        return bool(self._engine.call(path, {})["success"])

    def close(self) -> None:
        """Unload the model, and wait until its processes have ended."""
        self._finalizer()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def _require_weights_dir(self) -> None:
        if not self._is_trained:
            raise ValueError("a trainer's calls need the folder of its checkpoints: give the LLM a `weights_dir`")

    def _make_rows(self, prompts: Sequence[object], params: Params, *, is_chat: bool) -> list[OfflineRow]:
        rows = []
        # Converting parameters may build a pydantic schema, which is too slow to repeat for every prompt.
        fields_by_params_id: dict[int, dict[str, Any]] = {}
        for prompt, row_params in zip(prompts, _params_for_each(params, len(prompts)), strict=True):
            if id(row_params) not in fields_by_params_id:
                fields_by_params_id[id(row_params)] = row_params.to_request_fields(is_chat=is_chat)
            fields = fields_by_params_id[id(row_params)]
            if self._seeds is not None and fields.get("seed") in (None, -1):
                fields = {**fields, "seed": self._seeds.getrandbits(_SEED_BITS)}
            rows.append(OfflineRow(prompt, row_params, fields))
        return rows


def _params_for_each(params: Params, prompt_count: int) -> Sequence[SamplingParams]:
    if params is None or isinstance(params, SamplingParams):
        return [params or SamplingParams()] * prompt_count
    params_list = list(params)
    if not all(isinstance(row_params, SamplingParams) for row_params in params_list):
        raise TypeError("sampling_params must be dspark's SamplingParams, or a list of them")
    if len(params_list) != prompt_count:
        message = f"there are {prompt_count} prompts and {len(params_list)} SamplingParams: give one, or one for each"
        raise ValueError(message)
    return params_list


def _read_prompt(prompt: Any) -> dict[str, Any]:
    """Return the request field for one prompt. A nested list is refused, since the route would take it for a batch."""
    if isinstance(prompt, str) or _is_token_ids(prompt):
        return {"prompt": prompt}
    if isinstance(prompt, Mapping) and "multi_modal_data" in prompt:
        raise TypeError('`generate` takes no images: give `chat` a part {"type": "image_pil", "image_pil": image}')
    if isinstance(prompt, Mapping) and prompt.keys() <= {"prompt", "prompt_token_ids"}:
        if "prompt_token_ids" in prompt:  # as in vLLM, a text beside them only labels the result
            return {"prompt": [operator.index(token_id) for token_id in prompt["prompt_token_ids"]]}
        if isinstance(text := prompt.get("prompt"), str):
            return {"prompt": text}
    raise TypeError(f"a prompt is a text or a list of token ids, and `chat` takes messages: got {prompt!r:.80}")


def _is_token_ids(prompt: Any) -> bool:
    items = prompt.tolist() if hasattr(prompt, "tolist") else prompt
    return isinstance(items, list | tuple) and all(isinstance(item, Integral) for item in items)


def _is_jinja(template: object) -> bool:
    return isinstance(template, str) and ("{{" in template or "{%" in template)


def _refuse_adapter(lora_request: object) -> None:
    if lora_request is not None:
        raise ValueError(f"lora_request: {MERGE_FIRST}")
