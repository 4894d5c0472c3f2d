"""Parameters that clients of OpenAI or vLLM know and that this server does not honour.

Purpose: refuse them by name, so that no client believes in a grammar or a beam search that was silently left out.
Invariants: null and a parameter's neutral value (the one that asks for nothing) pass; any other value is a
400.
"""

from __future__ import annotations

from collections.abc import Mapping

from dspark_spark.requests.errors import unsupported_parameter

Neutral = tuple[object, ...]

_MEDIA_FIELDS = ("images", "image_data", "audio_data", "video_data", "multi_modal_data")
"""Where Ollama, SGLang and vLLM take media beside a prompt."""

_COMMON: dict[str, Neutral] = {
    # vLLM: sampling
    "length_penalty": (1,),
    "logits_processors": ([],),
    "use_beam_search": (False,),
    # Grammars of other backends, and under the names of SGLang and llama.cpp
    "guided_decoding_backend": ("auto", "guidance"),
    "structural_tag": (),
    "grammar": (),
    "regex": (),
    "ebnf": (),
    "json_schema": (),
    # vLLM: prompts and answers
    "prompt_embeds": (),
    "spaces_between_special_tokens": (True,),
    "kv_transfer_params": (),
    "vllm_xargs": (),
    "lora_path": (),
    **dict.fromkeys(_MEDIA_FIELDS, ([], {}, "")),
}

CHAT: dict[str, Neutral] = _COMMON | {
    "functions": ([],),
    "function_call": ("none", "auto"),
    "modalities": (["text"],),
    "audio": (),
    "web_search_options": (),
    "chat_template": (),
    "documents": ([],),
    "mm_processor_kwargs": (),
}

COMPLETION: dict[str, Neutral] = _COMMON | {"thinking_token_budget": ()}

INFILL: dict[str, Neutral] = COMPLETION | {"n": (1,), "n_cmpl": (1,), "n_probs": (0,), "lora": ([],)}

RESPONSE: dict[str, Neutral] = _COMMON | {
    "background": (False,),
    "previous_response_id": (),
    "conversation": (),
    "prompt": (),
    "context_management": ([],),
    "max_tool_calls": (),
    "n": (1,),
}

MESSAGES: dict[str, Neutral] = _COMMON | {"container": (), "n": (1,)}

_REMEDIES = {
    **dict.fromkeys(_MEDIA_FIELDS, "send images as content parts of a chat message, and no other media"),
    **dict.fromkeys(("grammar", "regex", "ebnf", "json_schema"), "use structured_outputs"),
    **dict.fromkeys(("functions", "function_call"), "use tools and tool_choice"),
    **dict.fromkeys(("previous_response_id", "conversation"), "nothing is stored: send the earlier items in input"),
}


def without_refusals(body: Mapping[str, object], refusals: Mapping[str, Neutral]) -> dict[str, object]:
    """The body without the fields of the table, all of which are neutral here.

    Raises ApiError 400 `unsupported_parameter` for the first that asks for something this server leaves out.
    """
    for name, value in body.items():
        if name in refusals and value is not None and not _is_neutral(value, refusals[name]):
            raise unsupported_parameter(name, refusals[name], _REMEDIES.get(name, ""))
    return {name: value for name, value in body.items() if name not in refusals}


def _is_neutral(value: object, neutral: Neutral) -> bool:
    """Equality in JSON's sense: true is not 1, but 0.0 is 0."""
    return any(value == other and isinstance(value, bool) == isinstance(other, bool) for other in neutral)
