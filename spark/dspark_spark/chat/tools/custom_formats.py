"""Holds the text of a custom tool's call to the tool's `format`, which is a regular expression or a Lark grammar.

The format is enforced during generation if a regular expression can say it. Any other Lark grammar, such as a recursive
one, validates the finished call instead. A format that can be neither enforced nor validated is refused.
"""

from functools import lru_cache
from typing import Any

from dspark.sampling.schemas import lark_patterns
from dspark_spark.chat.tools.selection import CUSTOM_INPUT, ToolDefinition, ToolSelection
from dspark_spark.engine.api import GrammarEngine, GrammarSpec, SchemaCheck, SchemaGaps
from dspark_spark.requests import preparation
from dspark_spark.requests.errors import bad_request
from dspark_spark.requests.structured import Constraint

_CACHED_PATTERNS = 64


def enforced_parameters(tool: ToolDefinition) -> dict[str, Any] | None:
    """Return the schema that constrains a tool's arguments. The model sees a Lark grammar, and not its pattern."""
    pattern = _convert_grammar(tool)
    if pattern is None or tool.parameters is None:
        return tool.parameters
    return tool.parameters | {"properties": {CUSTOM_INPUT: {"type": "string", "pattern": f"^{pattern}$"}}}


async def add_format_checks(engine: GrammarEngine, selection: ToolSelection, gaps: SchemaGaps) -> SchemaGaps:
    """Add a check of each Lark grammar that has no pattern. Raises ApiError 400 for a format that cannot be read."""
    for tool in selection.allowed:
        if not tool.custom:
            continue
        path = tool.schema_path
        if any(keyword_path.startswith(f"{path}.") for keyword_path in gaps.ignored):
            raise bad_request(f"{path}: a regular expression in it cannot be read; correct it", path, "invalid_grammar")
        if tool.lark_grammar is not None and await preparation.run(_convert_grammar, tool) is None:
            await Constraint(path, GrammarSpec("lark", tool.lark_grammar)).compile(engine)  # to fail before generating
            check = SchemaCheck(path, is_of_arguments=True, document=tool.lark_grammar, is_lark=True)
            gaps += SchemaGaps(checks=(check,))
    return gaps


def _convert_grammar(tool: ToolDefinition) -> str | None:
    grammar = tool.lark_grammar
    # A grammar that is too long for a pattern stays out of the cache.
    return _cached_pattern(grammar) if grammar and len(grammar) <= lark_patterns.MAX_PATTERN_CHARS else None


_cached_pattern = lru_cache(maxsize=_CACHED_PATTERNS)(lark_patterns.to_pattern)
