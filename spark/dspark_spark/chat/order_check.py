"""Checks for each request that the chat template renders every message, and finds fixes if it does not.

A *fix* is a rewrite from `message_order`, such as merging system messages, and the `TemplateAdapter` applies it.

Probing at start-up cannot find all fixes, since a template may drop the third system message or the hundredth turn.
Searching the prompt for the real texts cannot either: templates trim and escape them, and a short text such as "yes"
may also occur elsewhere. So the check renders a *skeleton* of the conversation, which has the same roles and calls, and
a numbered label in place of each text. Its cost grows with the number of messages, and not with their length.
"""

import json
import re
from collections.abc import Iterator, Mapping
from copy import replace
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
    skeleton = [_skeleton_of(message, unused_labels) for message in messages]
    labels = set(_LABEL.findall(json.dumps(skeleton)))
    functions = [ToolDefinition(SAMPLE_FUNCTION)] if has_tools else []

    def with_fixes(order_fixes: tuple[OrderFix, ...]) -> TemplateAdapter:
        return replace(adapter, order_fixes=order_fixes, order_fixes_with_tools=order_fixes)

    @cache
    def render_skeleton(order_fixes: tuple[OrderFix, ...]) -> str | None:
        """Return the skeleton's prompt, or None if the template refuses it or it is too long."""
        fixed_messages, variables = with_fixes(order_fixes).for_template(skeleton, functions)
        try:
            ids = tokenizer.encode_chat(fixed_messages, **{**variables, **arguments})
        except ValueError, ContextOverflowError:
            return None
        return tokenizer.decode_bytes(ids).decode("utf-8", "replace")

    def count_lost(order_fixes: tuple[OrderFix, ...]) -> int:
        return len(labels.difference(_LABEL.findall(render_skeleton(order_fixes) or "")))

    probed_fixes = adapter.order_fixes_with_tools if has_tools else adapter.order_fixes
    if render_skeleton(probed_fixes) is None:
        return adapter  # the template accepts only certain texts, so the skeleton cannot be checked
    needed_fixes = extend_order_fixes(probed_fixes, count_lost)
    return adapter if needed_fixes == probed_fixes else with_fixes(needed_fixes)


def _skeleton_of(message: PlainMessage, labels: Iterator[str]) -> PlainMessage:
    """Return the message with a label in place of its text. Each call gets a label as its name and its argument.

    A blank text stays, because templates treat it differently.
    """
    skeleton = dict(message)
    if message["content"].strip():
        skeleton["content"] = next(labels)
    if REASONING_KEY in message:
        skeleton[REASONING_KEY] = "reasoning"
    if "tool_calls" in message:
        skeleton["tool_calls"] = [
            plain_call(call["id"], label, {"x": label})
            for call, label in zip(message["tool_calls"], labels, strict=False)
        ]
    return skeleton
