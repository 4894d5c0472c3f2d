"""Warns once when tool definitions fill most of a prompt. Some front ends add such tools without being asked."""

import json
import logging
import threading
from collections.abc import Callable
from copy import replace

from dspark.process.output import logs
from dspark_spark.chat.conversation import Conversation
from dspark_spark.requests.errors import ApiError
from dspark_spark.requests.prompts import TokenizedPrompt

logger = logging.getLogger(__name__)

MIN_TOOL_TOKENS = 1024
"""The size below which tools are not worth a warning, however short the rest of the prompt is."""
MAX_REMEMBERED_TOOL_SETS = 256

_WARNING = (
    "tool definitions fill %s of a prompt's %s tokens (number of tools: %d). They take time to prefill, and count "
    "against the context of %s tokens. Turn off the tools that you do not need in your client. In Open WebUI, these "
    "are the Builtin Tools among a model's capabilities. This is logged only once."
)


class ToolShareWarning:
    """Logs the warning at most once per server. It is thread-safe.

    Templates write tools in different ways, so their size is found by rendering the prompt again without them. That is
    done once for each set of tools, and never after the warning.
    """

    def __init__(self) -> None:
        self._has_warned = False
        self._lock = threading.Lock()
        self._tokens_by_tool_set: dict[int, int] = {}

    def check(
        self,
        conversation: Conversation,
        prompt_tokens: int,
        max_context: int,
        render: Callable[[Conversation], TokenizedPrompt],
    ) -> None:
        """Warn if tools fill most of the prompt. `prompt_tokens` is the length of `render(conversation)`."""
        if self._has_warned or conversation.selection is None or prompt_tokens < MIN_TOOL_TOKENS:
            return
        tools = conversation.selection.listed
        definitions = json.dumps([(tool.name, tool.description, tool.parameters) for tool in tools])
        if len(definitions) < prompt_tokens // 2:  # even at one token for each character, they are the smaller part
            return
        tool_tokens = self._tokens_by_tool_set.get(hash(definitions))
        if tool_tokens is None:
            tool_tokens = _count_tool_tokens(conversation, prompt_tokens, render)
            if len(self._tokens_by_tool_set) >= MAX_REMEMBERED_TOOL_SETS:
                self._tokens_by_tool_set.clear()
            self._tokens_by_tool_set[hash(definitions)] = tool_tokens
        if tool_tokens < MIN_TOOL_TOKENS or 2 * tool_tokens <= prompt_tokens:
            return
        with self._lock:
            if self._has_warned:
                return
            self._has_warned = True
        extra = logs.event("large_tools", tools=len(tools), tool_tokens=tool_tokens, prompt_tokens=prompt_tokens)
        logger.warning(_WARNING, f"{tool_tokens:,}", f"{prompt_tokens:,}", len(tools), f"{max_context:,}", extra=extra)


def _count_tool_tokens(
    conversation: Conversation, prompt_tokens: int, render: Callable[[Conversation], TokenizedPrompt]
) -> int:
    try:
        return prompt_tokens - len(render(replace(conversation, selection=None)).ids)
    except ApiError:  # a template may refuse earlier calls without their tools, which must not fail the request
        return 0
