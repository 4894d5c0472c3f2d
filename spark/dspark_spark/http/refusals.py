"""Lists, for each route, the request fields that dspark does not support but that would change an answer.

They get a 400, because a client would not notice that a sampler or a system prompt was silently ignored. Null is
accepted, and so are a field's *neutral* values, which have no effect, such as a `length_penalty` of 1. Each table maps
a field to those values, so `()` accepts only null. An unknown field that is in no table is ignored, except by the
routes for embeddings and reranking, whose requests are a `ClosedModel`.
"""

from collections.abc import Mapping

import msgspec

from dspark_spark.http.anthropic.request import MessageRequest
from dspark_spark.http.infill.request import InfillRequest
from dspark_spark.http.responses.request import ResponseRequest
from dspark_spark.requests.errors import ApiError, ErrorFields, MessagesErrorBody, unsupported_parameter
from dspark_spark.requests.field_types import StrictModel
from dspark_spark.requests.schema import ChatRequest, CompletionRequest

Neutral = tuple[object, ...]

_EMPTY: Neutral = ([], {}, "")
_MEDIA_FIELDS = ("images", "image_data", "audio_data", "video_data", "multi_modal_data")
"""The fields in which Ollama, SGLang and vLLM take media beside a prompt."""
_PARAMETER_OBJECTS = ("options", "sampling_params", "parameters", "generationConfig", "generation_config", "extra_body")
"""The fields in which Ollama, SGLang, TGI and Gemini nest sampling parameters, and Python clients' `extra_body`."""

_UNSUPPORTED_EVERYWHERE: dict[str, Neutral] = {
    # vLLM: sampling
    "length_penalty": (1,),
    "repetition_detection": (),
    "logits_processors": ([],),
    "use_beam_search": (False,),
    # Grammars of other backends, and under the names of SGLang and llama.cpp
    "guided_decoding_backend": ("auto", "guidance"),
    "structural_tag": (),
    **dict.fromkeys(("grammar", "regex", "ebnf", "json_schema"), ("",)),
    # vLLM: prompts and answers
    "prompt_embeds": (),
    "spaces_between_special_tokens": (True,),
    "kv_transfer_params": (),
    "vllm_xargs": (),
    "lora_path": (),
    **dict.fromkeys(_MEDIA_FIELDS, _EMPTY),
}

UNSUPPORTED_FEATURES: dict[type[StrictModel], dict[str, Neutral]] = {
    ChatRequest: {
        **_UNSUPPORTED_EVERYWHERE,
        "functions": ([],),
        "function_call": ("none", "auto"),
        "modalities": (["text"],),
        "audio": (),
        "web_search_options": (),
        "chat_template": (),
        "mm_processor_kwargs": (),
    },
    CompletionRequest: {**_UNSUPPORTED_EVERYWHERE, "thinking_token_budget": ()},
    InfillRequest: {**_UNSUPPORTED_EVERYWHERE, "thinking_token_budget": ()},
    ResponseRequest: {
        **_UNSUPPORTED_EVERYWHERE,
        "background": (False,),
        "previous_response_id": (),
        "conversation": (),
        "prompt": (),
        "context_management": ([],),
        "max_tool_calls": (),
    },
    MessageRequest: {**_UNSUPPORTED_EVERYWHERE, "container": (), "thread": (), "compaction": (), "mcp_servers": ([],)},
}
"""The fields of each route's own API that dspark does not support."""

_UNSUPPORTED_SAMPLERS: dict[str, Neutral] = {
    **dict.fromkeys(("typical_p", "typical", "typ_p", "tfs_z", "tfs"), (1,)),
    **dict.fromkeys(("mirostat", "mirostat_mode", "dynatemp_range", "top_a", "smoothing_factor"), (0,)),
    **dict.fromkeys(("epsilon_cutoff", "eta_cutoff", "penalty_alpha", "no_repeat_ngram_size"), (0,)),
    **dict.fromkeys(("num_beams", "guidance_scale", "encoder_repetition_penalty"), (1,)),
    **dict.fromkeys(("banned_strings", "banned_tokens", "custom_token_bans", "custom_logit_processor"), _EMPTY),
    "stop_regex": _EMPTY,
    "dynamic_temperature": (False,),
    "adaptive_target": (-1, -0.01),
    "min_keep": (0, 1),
}
"""The samplers of llama.cpp, transformers, SGLang and similar servers, with the values that disable them."""

_FIELD_ALIASES = {
    **dict.fromkeys(("max_output_tokens", "max_new_tokens", "max_tokens_to_sample", "num_predict"), "max_tokens"),
    **dict.fromkeys(("stop_sequences", "stopping_strings"), "stop"),
    **dict.fromkeys(("random_seed", "sampling_seed"), "seed"),
    **dict.fromkeys(("ban_eos_token", "ignore_eos_token"), "ignore_eos"),
    "no_stop_trim": "include_stop_str_in_output",
    "min_new_tokens": "min_tokens",
    "rep_pen": "repetition_penalty",
}
"""Other APIs' names for dspark's fields. An alias is accepted if dspark's own field has the same value."""

_FOREIGN_FIELDS: dict[str, Neutral] = {
    # Text for the model
    **dict.fromkeys(("messages", "prompt", "input", "system", "instructions", "documents"), _EMPTY),
    **dict.fromkeys(("suffix", "input_prefix", "input_suffix", "input_extra"), _EMPTY),
    **dict.fromkeys(("previous_response_id", "conversation", "thread"), ()),
    # Tools and the format
    **dict.fromkeys(("tools", "functions", "text", "output_config", "output_format", "format"), _EMPTY),
    "tool_choice": ("none", "auto"),
    # Choices and their logprobs
    **dict.fromkeys(("n", "n_cmpl", "best_of"), (1,)),
    **dict.fromkeys(("top_logprobs", "n_probs", "n_indent"), (0,)),
    **dict.fromkeys(("logprobs", "echo"), (False,)),
    "prompt_logprobs": (),
    "logprob_token_ids": ([],),
    # Others
    **dict.fromkeys(_PARAMETER_OBJECTS, _EMPTY),
    "truncation": ("disabled",),
    "lora": ([],),
    "moderation": (),
    # The values that stand for no limit, no stop, no seed and no penalty
    **dict.fromkeys(_FIELD_ALIASES, ()),
    **dict.fromkeys(("num_predict", "random_seed", "sampling_seed"), (-1,)),
    **dict.fromkeys(("stop_sequences", "stopping_strings"), ([],)),
    **dict.fromkeys(("ban_eos_token", "ignore_eos_token", "no_stop_trim"), (False,)),
    "min_new_tokens": (0,),
    "rep_pen": (1,),
}
"""Fields of other routes and other servers. A route refuses each of them that its request model does not declare."""

_CHAT_TEMPLATE_FIELDS: dict[str, Neutral] = {
    **dict.fromkeys(("thinking", "reasoning", "reasoning_effort", "enable_thinking", "think"), ()),
    **dict.fromkeys(("thinking_budget_tokens", "reasoning_budget_tokens"), (-1,)),
    **dict.fromkeys(("continue_final_message", "add_special_tokens"), (False,)),
    **dict.fromkeys(("add_generation_prompt", "parallel_tool_calls"), (True,)),
}
"""Fields that control a chat template. A chat route refuses each that its request model does not declare."""


def _list_refused(model: type[StrictModel], foreign_fields: Mapping[str, Neutral]) -> dict[str, Neutral]:
    undeclared_fields = {name: neutral for name, neutral in foreign_fields.items() if name not in model.model_fields}
    return undeclared_fields | _UNSUPPORTED_SAMPLERS | UNSUPPORTED_FEATURES[model]


CHAT = _list_refused(ChatRequest, _FOREIGN_FIELDS | _CHAT_TEMPLATE_FIELDS)
RESPONSE = _list_refused(ResponseRequest, _FOREIGN_FIELDS | _CHAT_TEMPLATE_FIELDS)
MESSAGES = _list_refused(MessageRequest, _FOREIGN_FIELDS | _CHAT_TEMPLATE_FIELDS)
COMPLETION = _list_refused(CompletionRequest, _FOREIGN_FIELDS)
INFILL = _list_refused(InfillRequest, _FOREIGN_FIELDS)

COUNT_TOKENS = {name: neutral for name, neutral in MESSAGES.items() if name != "compaction"}
"""Anthropic's API documents that a count ignores `compaction`."""
TOKENIZE = {name: neutral for name, neutral in CHAT.items() if name != "prompt"}

# The routes for search refuse every field that they do not know. These tables only let harmless values through.
HARMLESS_IN_EMBEDDINGS: dict[str, Neutral] = {
    **dict.fromkeys(("embed_dtype", "output_dtype", "embedding_type"), ("float32", "float")),
    "endianness": ("native", "little"),
    "modality": ("text",),
    "late_chunking": (False,),
}
HARMLESS_IN_RERANK: dict[str, Neutral] = {"rank_fields": (["text"], []), "return_embeddings": (False,)}

DECISIONS: dict[str, Neutral] = {
    **dict.fromkeys(("chat_template_kwargs", "lora", "lora_path", "files", "audio", *_MEDIA_FIELDS), _EMPTY),
    "instructions": _EMPTY,
    "stream": (False,),
    "temperature": (1,),
    "score_readout": ("mean",),
    "abstain_below": (),
}
SYSTEM_ONE = {name: neutral for name, neutral in DECISIONS.items() if name != "images"}

_WHOLE_CONVERSATION = "nothing is stored, so send the whole conversation"
_REMEDIES = {
    **{name: f"this route calls it {own_name}" for name, own_name in _FIELD_ALIASES.items()},
    **dict.fromkeys(_MEDIA_FIELDS, "send images as content parts of a chat message, and no other media"),
    **dict.fromkeys(("grammar", "regex", "ebnf", "json_schema"), "use structured_outputs"),
    **dict.fromkeys(("functions", "function_call"), "use tools and tool_choice"),
    **dict.fromkeys(("previous_response_id", "conversation"), _WHOLE_CONVERSATION),
    **dict.fromkeys(("messages", "prompt", "input"), "chat takes messages, completions a prompt, and Responses input"),
    **dict.fromkeys(("system", "instructions"), "send the text as a message with the role system, or in the prompt"),
    **dict.fromkeys(("text", "output_config", "output_format", "format"), "ask for a format with response_format"),
    **dict.fromkeys(("lora", "lora_path"), "merge the adapter into the model, and serve that"),
    **dict.fromkeys(_PARAMETER_OBJECTS, "give each of them as a field of its own, such as temperature"),
    "mcp_servers": "call the MCP servers from the client, and list their functions in tools",
    "compaction": "ask the model for a summary in a message",
    "rank_fields": "send each document as one text",
}


class _DetailedErrorFields(ErrorFields, kw_only=True):
    details: dict[str, str]


class _ThreadUnsupportedError(ApiError):
    """A 400 whose code makes Anthropic's clients resend the whole conversation, and not only its newest turn."""

    def __init__(self) -> None:
        message = f"thread is not supported by this server; {_WHOLE_CONVERSATION}"
        super().__init__(400, message, param="thread", code="unsupported_parameter")

    @property
    def anthropic_body(self) -> MessagesErrorBody:
        fields = msgspec.structs.asdict(super().anthropic_body.error)
        return MessagesErrorBody(_DetailedErrorFields(**fields, details={"error_code": "thread_unsupported_request"}))


def check_unsupported_fields(body: Mapping[str, object], refusals: Mapping[str, Neutral]) -> dict[str, object]:
    """Return the body without the fields in `refusals`. Raises ApiError 400 for one whose value is not neutral."""
    # `thread` is checked first, since its error makes the client retry. The retry then reports any other field.
    if "thread" in refusals and body.get("thread") is not None:
        raise _ThreadUnsupportedError
    for name, value in body.items():
        if name in refusals and value is not None:
            same_field_values = (body.get(_FIELD_ALIASES[name]),) if name in _FIELD_ALIASES else ()
            if not _is_among(value, refusals[name] + same_field_values):
                raise unsupported_parameter(name, refusals[name], _REMEDIES.get(name, ""))
    return {name: value for name, value in body.items() if name not in refusals}


def _is_among(value: object, allowed_values: Neutral) -> bool:
    """Compare in JSON's sense: true is not 1, but 0.0 is 0."""
    return any(value == other and isinstance(value, bool) == isinstance(other, bool) for other in allowed_values)
