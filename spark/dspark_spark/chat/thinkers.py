"""Whether a model thinks, and between which marks.

The template tells. The vocabulary alone does not: Granite 4 and Qwen3-Coder have tokens for marks, and never think.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

from dspark_spark.chat.envelopes import MessageTokens
from dspark_spark.chat.harmony import HarmonyTokens
from dspark_spark.chat.messages import THOUGHT, plain_call
from dspark_spark.chat.muse import MuseTokens
from dspark_spark.chat.thinking import GEMMA, MISTRAL, THINK, Marks, MarkTokens, ThinkingTokens
from dspark_spark.chat.tools.dialect import rendered
from dspark_spark.chat.tools.formats import HARMONY, MUSE
from dspark_spark.requests.tokenizer import ChatTokenizer

_QUESTION = {"role": "user", "content": "hello"}


def find_thinking(
    tokenizer: ChatTokenizer, parser: str | None, of_calls: Mapping[int, bytes] | None = None
) -> MarkTokens | None:
    """None where no thought is set apart. parser: the operator's `--reasoning-parser`. of_calls: see `MarkTokens`."""
    template = tokenizer.template_source
    special = set(tokenizer.special_texts.values())
    written = {text for text in special if text in template}
    # No option turns these two off: their calls could not be read without their headers.
    if "<|channel|>" in written and special.issuperset(HARMONY.tokens):
        return HarmonyTokens(tokenizer)
    if written.issuperset(MUSE.tokens):
        return MuseTokens(tokenizer)
    if parser == "none":
        return None
    between = partial(ThinkingTokens, tokenizer, of_calls=of_calls)
    if written >= {GEMMA.opening, GEMMA.close}:
        return between(GEMMA)
    if parser is not None:
        return between(MISTRAL if parser == "mistral" else THINK)
    if written >= {MISTRAL.opening, MISTRAL.close}:
        return between(MISTRAL, _prompts_a_thought(tokenizer, MISTRAL))
    if THINK.opening in template or THINK.close in template:
        return between(THINK, _prompts_a_thought(tokenizer, THINK))
    return None


def _prompts_a_thought(tokenizer: ChatTokenizer, marks: Marks) -> bool:
    """Whether the prompt of a first question can open a thought, close an empty one, or explain the marks.

    A template that only cuts thoughts out of the history may have been handed down to a model that does not think.
    """
    switches: tuple[dict[str, bool], ...] = ({}, {"enable_thinking": True}, {"enable_thinking": False})
    prompts = (rendered(tokenizer, _QUESTION, **switch) for switch in switches)
    return any(marks.opening in prompt or marks.close in prompt for prompt in prompts)


def has_unknown_thoughts(tokenizer: ChatTokenizer, thinking: MarkTokens | None) -> bool:
    """Whether the template writes an earlier thought in another way than `thinking` reads it."""
    if isinstance(thinking, MessageTokens):
        return False
    word = "sample_thought"
    call = plain_call("a" * 9, "f", {})
    said = {"role": "assistant", "content": "", THOUGHT: word, "thinking": word}
    # Some keep a thought only beside a call, and some refuse calls.
    for message in (said | {"tool_calls": [call]}, said):
        _, found, behind = rendered(tokenizer, _QUESTION, message, enable_thinking=True).partition(word)
        if found:
            return thinking is None or not behind.lstrip().startswith(thinking.strays)
    return False
