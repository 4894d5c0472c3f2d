"""Derives a model's formats of tool calls and reasoning from its chat template, and caches the result on disk.

This serves models for which dspark has no hand-written parser. The template renders sample answers, the markup around
their known words is extracted, and the result is verified on other answers. A *layout* holds the markers of reasoning
and the *frame*, which is the pair of markers that some models put around their content.
"""

import json
import logging
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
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
    """Return what can be derived from the chat template with these variables, and verified.

    That is nothing if the derivation fails or takes too long. Such a result is cached too, so only one start waits.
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
    """Return all that the result depends on. The last item shows a space that SentencePiece puts before a text."""
    special_tokens = sorted(tokenizer.special_texts.items())
    vocabulary = [special_tokens, tokenizer.eos_ids, dict(tokenizer.named_tokens), tokenizer.encode("a", False)]
    return json.dumps([_REVISION, tokenizer.template_source, dict(variables), *vocabulary], default=str).encode()


def _derive(tokenizer: ServingTokenizer, variables: Mapping[str, Any]) -> DerivedFormat:
    # A start that finds its format in the cache need not import these, nor llguidance.
    from dspark_spark.chat.derivation.calls import find_calls
    from dspark_spark.chat.derivation.layout import find_layout, find_off_variables
    from dspark_spark.chat.derivation.samples import FUNCTIONS, TemplateSampleRenderer
    from dspark_spark.chat.derivation.verification import are_calls_right, is_layout_right

    sampler = TemplateSampleRenderer(tokenizer, variables, MAX_CPU_SECONDS)
    sampler.find_dialect()
    layout = find_layout(sampler)
    if not is_layout_right(sampler, layout):
        return DerivedFormat()
    off_variables = find_off_variables(sampler) if layout.reasoning else {}
    lists_tools = FUNCTIONS[1] in sampler.as_text(sampler.render(None))
    # A closing marker alone is more likely an end of the turn that the model's files do not name.
    has_frame = layout.frame is not None and bool(layout.frame.opening)
    without_calls = DerivedFormat(
        layout if has_frame else replace(layout, frame=None), dialect=sampler.dialect, off_variables=off_variables
    )
    try:
        calls, layout = find_calls(sampler, layout)
    except DerivationError:
        return without_calls
    if not are_calls_right(sampler, layout, calls.as_format(layout.frame)):
        return without_calls

    def listing(tool: ToolDefinition) -> str:
        function = {"name": tool.name, "description": tool.description, "parameters": tool.parameters}
        return sampler.as_text(sampler.render(None, tools=[{"type": "function", "function": function}]))

    hidden_schema_features = probe_hidden_features(listing) if lists_tools else frozenset()
    return replace(without_calls, layout=layout, calls=calls, lists_tools=lists_tools, hidden=hidden_schema_features)
