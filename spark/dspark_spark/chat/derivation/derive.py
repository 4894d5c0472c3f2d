"""Derives a model's formats of tool calls and reasoning from its chat template, and caches the result on disk.

This serves models for which dspark has no hand-written parser. The template renders sample answers, the markup around
their known words is extracted, and the result is verified on other answers. The *layout* holds the markers around the
reasoning and, for some models, around the content (`frame`).
"""

import json
import logging
from collections.abc import Mapping
from contextlib import suppress
from copy import replace
from typing import Any

import msgspec

from dspark.process.files import derived_cache
from dspark_spark.chat.derivation.description import DerivationError, DerivedFormat
from dspark_spark.chat.tools.schema_rendering import probe_hidden_features
from dspark_spark.chat.tools.selection import ToolDefinition
from dspark_spark.requests.tokenizer import ServingTokenizer

logger = logging.getLogger(__name__)

MAX_CPU_SECONDS = 5.0
_CACHE_KIND = "chat-format"
_REVISION = 7
"""Raise this once per release that changes the derivation, its result or `message_order`, to void the cache."""


def derive_format(tokenizer: ServingTokenizer, variables: Mapping[str, Any]) -> DerivedFormat:
    """Return the verified format of the chat template with these variables.

    The format is empty if the derivation fails or takes too long. That is cached too, so only the first start is slow.
    """
    key = cache_key(tokenizer, variables)
    if stored := derived_cache.load(_CACHE_KIND, key):
        with suppress(msgspec.DecodeError):
            return msgspec.json.decode(stored, type=DerivedFormat)
    try:
        derived = _derive(tokenizer, variables)
    except Exception:  # a template can write anything, and the server works without a derived format
        logger.debug("no format could be derived from the chat template", exc_info=True)
        derived = DerivedFormat()
    derived_cache.store(_CACHE_KIND, key, msgspec.json.encode(derived))
    return derived


def cache_key(tokenizer: ServingTokenizer, variables: Mapping[str, Any]) -> bytes:
    """Return the inputs of the derivation. Encoding "a" reveals whether the tokenizer adds a leading space."""
    special_tokens = sorted(tokenizer.special_texts.items())
    vocabulary = [special_tokens, tokenizer.eos_ids, dict(tokenizer.named_tokens), tokenizer.encode("a", False)]
    return json.dumps([_REVISION, tokenizer.template_source, dict(variables), *vocabulary], default=str).encode()


def _derive(tokenizer: ServingTokenizer, variables: Mapping[str, Any]) -> DerivedFormat:
    # A start that finds its format in the cache need not import these, nor llguidance.
    from dspark_spark.chat.derivation.calls import find_calls
    from dspark_spark.chat.derivation.layout import find_layout, find_off_variables
    from dspark_spark.chat.derivation.samples import FUNCTIONS, TemplateSampleRenderer
    from dspark_spark.chat.derivation.verification import parses_plain_answers, parses_tool_calls

    renderer = TemplateSampleRenderer(tokenizer, variables, MAX_CPU_SECONDS)
    renderer.find_dialect()
    layout = find_layout(renderer)
    if not parses_plain_answers(renderer, layout):
        return DerivedFormat()
    off_variables = find_off_variables(renderer) if layout.reasoning else {}
    lists_tools = FUNCTIONS[1] in renderer.as_text(renderer.render(None))
    # A closing marker without an opening is probably an end-of-turn token that the model's files do not list as EOS.
    has_frame = layout.frame is not None and bool(layout.frame.opening)
    without_calls = DerivedFormat(
        layout if has_frame else replace(layout, frame=None), dialect=renderer.dialect, off_variables=off_variables
    )
    try:
        calls, layout = find_calls(renderer, layout)
    except DerivationError:
        return without_calls
    if not parses_tool_calls(renderer, layout, calls.as_format(layout.frame)):
        return without_calls

    def render_with_tool(tool: ToolDefinition) -> str:
        return renderer.as_text(renderer.render(None, tools=[tool.for_template()]))

    hidden_schema_features = probe_hidden_features(render_with_tool) if lists_tools else frozenset()
    return replace(without_calls, layout=layout, calls=calls, lists_tools=lists_tools, hidden=hidden_schema_features)
