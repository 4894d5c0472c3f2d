"""Whether a model thinks, and between which marks.

The template tells. The vocabulary alone does not: Granite 4 and Qwen3-Coder have tokens for marks, and never think.
"""

from __future__ import annotations

from contextlib import suppress

from dspark_spark.chat.harmony import HarmonyTokens
from dspark_spark.chat.thinking import GEMMA, MISTRAL, THINK, Marks, MarkTokens, ThinkingTokens
from dspark_spark.chat.tools.formats import HARMONY
from dspark_spark.requests.tokenizer import ChatTokenizer, spelled


def find_thinking(tokenizer: ChatTokenizer, parser: str | None) -> MarkTokens | None:
    """None where no thought is set apart. parser: the operator's `--reasoning-parser`."""
    template, special = tokenizer.template_source, set(tokenizer.special_texts.values())
    written = {text for text in special if text in template}
    # No option turns this off: its calls could not be read without its channels.
    if "<|channel|>" in written and special.issuperset(HARMONY.tokens):
        return HarmonyTokens(tokenizer)
    if parser == "none":
        return None
    if written >= {GEMMA.opening, GEMMA.close}:
        return ThinkingTokens(tokenizer, GEMMA)
    if parser is not None:
        return ThinkingTokens(tokenizer, MISTRAL if parser == "mistral" else THINK)
    if written >= {MISTRAL.opening, MISTRAL.close}:
        return ThinkingTokens(tokenizer, MISTRAL, _prompts_a_thought(tokenizer, MISTRAL))
    if THINK.opening in template or THINK.close in template:
        return ThinkingTokens(tokenizer, THINK, _prompts_a_thought(tokenizer, THINK))
    return None


def _prompts_a_thought(tokenizer: ChatTokenizer, marks: Marks) -> bool:
    """Whether the prompt of a first question can open a thought, close an empty one, or explain the marks.

    A template that only cuts thoughts out of the history may have been handed down to a model that does not think.
    """
    question = [{"role": "user", "content": "hello"}]
    for switch in ({}, {"enable_thinking": True}, {"enable_thinking": False}):
        with suppress(ValueError):
            ids = tokenizer.encode_chat(question, add_generation_prompt=True, add_special=False, **switch)
            prompt = spelled(tokenizer, ids)
            if marks.opening.encode() in prompt or marks.close.encode() in prompt:
                return True
    return False
