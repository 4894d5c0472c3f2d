"""Checks for each request that the chat template shows every message, and finds the fixes for one that does not.

A *fix* is a rewrite from `message_order`, such as merging system messages, and the `TemplateAdapter` applies it.

Probing at start-up cannot find them all, since a template may drop the third system message or the hundredth turn.
Searching the prompt for the real texts cannot either: templates trim and escape them, and a short text such as "yes"
may also stand elsewhere. So the check renders an outline of the conversation, which has the same roles and calls, and a
short numbered label in place of each text. Its cost grows with the number of messages, and not with their length.
"""

import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import cache
from itertools import count
from typing import Any

from dspark_spark.chat.message_order import SAMPLE_FUNCTION, Messages, OrderFix, extend_order_fixes
from dspark_spark.chat.messages import REASONING_KEY, PlainMessage, plain_call
from dspark_spark.chat.tools.selection import ToolDefinition
from dspark_spark.chat.tools.template_adapter import TemplateAdapter
from dspark_spark.requests.errors import ContextOverflowError
from dspark_spark.requests.tokenizer import ServingTokenizer

_LABEL = re.compile(r"sample\d+text")


def adapt_to_order(
    tokenizer: ServingTokenizer,
    adapter: TemplateAdapter,
    messages: Messages,
    has_tools: bool,
    arguments: Mapping[str, Any],
) -> TemplateAdapter:
    """Return an adapter with which no message is lost. That is `adapter` itself if it loses none.

    `arguments` holds the request's arguments for `encode_chat`, apart from its messages and tools.
    """
    unused_labels = (f"sample{number}text" for number in count())
    outline = [_outline(message, unused_labels) for message in messages]
    labels = set(_LABEL.findall(json.dumps(outline)))
    functions = [ToolDefinition(SAMPLE_FUNCTION)] if has_tools else []

    def with_fixes(order_fixes: tuple[OrderFix, ...]) -> TemplateAdapter:
        return replace(adapter, order_fixes=order_fixes, order_fixes_with_tools=order_fixes)

    @cache
    def render_outline(order_fixes: tuple[OrderFix, ...]) -> str | None:
        """Return the outline's prompt, or None if the template refuses it or it is too long."""
        fixed, variables = with_fixes(order_fixes).for_template(outline, functions)
        try:
            ids = tokenizer.encode_chat(fixed, **{**variables, **arguments})
        except ValueError, ContextOverflowError:
            return None
        return tokenizer.decode_bytes(ids).decode("utf-8", "replace")

    def count_lost(order_fixes: tuple[OrderFix, ...]) -> int:
        return len(labels.difference(_LABEL.findall(render_outline(order_fixes) or "")))

    probed_fixes = adapter.order_fixes_with_tools if has_tools else adapter.order_fixes
    if render_outline(probed_fixes) is None:
        return adapter  # the template demands something of the texts, so an outline tells nothing
    needed_fixes = extend_order_fixes(probed_fixes, count_lost)
    return adapter if needed_fixes == probed_fixes else with_fixes(needed_fixes)


def _outline(message: PlainMessage, labels: Iterator[str]) -> PlainMessage:
    """Return the message with a label for its text, and one for each call that is both its name and its argument.

    A blank text stays, because templates treat it differently.
    """
    outline = dict(message)
    if message["content"].strip():
        outline["content"] = next(labels)
    if REASONING_KEY in message:
        outline[REASONING_KEY] = "reasoning"
    if "tool_calls" in message:
        outline["tool_calls"] = [
            plain_call(call["id"], label, {"x": label})
            for call, label in zip(message["tool_calls"], labels, strict=False)
        ]
    return outline
