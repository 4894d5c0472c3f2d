"""Chooses the reasoning parser for a model.

The chat template decides. The vocabulary is not enough: Granite 4 and Qwen3-Coder have tokens for reasoning markers,
but never reason.

`layout` holds the markers that `derivation` has found in the template, around the reasoning and, as its `frame`, around
the content. `switches` are the template's variables that turn reasoning on and choose its effort.
"""

from collections.abc import Mapping
from copy import replace

from dspark_spark.chat.channels import ChannelReasoningParser
from dspark_spark.chat.content_frames import FramedReasoningParser
from dspark_spark.chat.derivation.description import REASONING_KEYS, AnswerMarkers
from dspark_spark.chat.harmony import HarmonyReasoningParser
from dspark_spark.chat.markers import TAG
from dspark_spark.chat.messages import plain_call
from dspark_spark.chat.muse import MuseReasoningParser
from dspark_spark.chat.reasoning import (
    GEMMA,
    INNER,
    MISTRAL,
    THINK,
    MarkerReasoningParser,
    ReasoningMarkers,
    ReasoningParser,
)
from dspark_spark.chat.reasoning_switches import ReasoningSwitches, without_switches
from dspark_spark.chat.tools.formats import HARMONY, MUSE
from dspark_spark.chat.tools.template_adapter import SAMPLE_QUESTION, render_or_empty
from dspark_spark.requests.tokenizer import ServingTokenizer


def detect_reasoning_parser(
    tokenizer: ServingTokenizer,
    parser_name: str | None,
    call_tokens: Mapping[int, bytes] | None = None,
    layout: AnswerMarkers | None = None,
    switches: ReasoningSwitches | None = None,
) -> ReasoningParser | None:
    """Return the model's reasoning parser, or None if reasoning is not parsed.

    `parser_name` is the value of `--reasoning-parser`. `call_tokens` maps the special tokens of tool calls to their
    texts. `layout` has the markers that were derived from the template, and `switches` its efforts.
    """
    switches = switches or ReasoningSwitches()
    template = tokenizer.template_source
    special_tokens = set(tokenizer.special_texts.values())
    special_in_template = {text for text in special_tokens if text in template}
    # `--reasoning-parser none` does not turn the next three parsers off: tool calls cannot be read without them.
    if "<|channel|>" in special_in_template and special_tokens.issuperset(HARMONY.tokens):
        return HarmonyReasoningParser(tokenizer)
    if special_in_template.issuperset(MUSE.tokens):
        return MuseReasoningParser(tokenizer)
    if layout is not None and layout.frame is not None:
        markers = layout.reasoning and _with_markers_of_efforts(tokenizer, layout.reasoning, switches)
        return FramedReasoningParser(tokenizer, markers, layout.frame, dict(call_tokens or {}))
    if parser_name == "none":
        return None

    def marker_parser(
        markers: ReasoningMarkers, is_known_to_reason: bool = True, is_derived: bool = False
    ) -> MarkerReasoningParser:
        markers = _with_markers_of_efforts(tokenizer, markers, switches)
        return MarkerReasoningParser(tokenizer, markers, is_known_to_reason, call_tokens, is_derived=is_derived)

    if special_in_template >= {GEMMA.opening, GEMMA.close}:
        return marker_parser(GEMMA)
    if parser_name is not None:
        return marker_parser(MISTRAL if parser_name == "mistral" else THINK)
    well_known_markers = _find_well_known_markers(template, special_in_template)
    is_prompted = well_known_markers is not None and _prompts_reasoning(tokenizer, well_known_markers)
    if layout is not None and layout.reasoning is not None and layout.keeps_reasoning:
        is_derived = layout.reasoning != well_known_markers
        # The model writes the markers of its generation prompt, even if an edited template uses others in the history.
        if not (is_derived and is_prompted):
            return marker_parser(layout.reasoning, is_derived=is_derived)
    return (
        None if well_known_markers is None else marker_parser(well_known_markers, is_prompted or bool(switches.efforts))
    )


def _with_markers_of_efforts(
    tokenizer: ServingTokenizer, markers: ReasoningMarkers, switches: ReasoningSwitches
) -> ReasoningMarkers:
    """Add the markers of the other reasoning efforts, for a template that opens each effort with a different tag.

    Such a tag ends the generation prompt, in the place where another effort has `markers.opening`.
    """
    if not switches.efforts:
        return markers
    level_by_value = {value: level for level, value in switches.efforts.items() if level != "none"}
    efforts = (None, *level_by_value.values())  # None gives the template's default effort
    switches = replace(switches, defaults=without_switches(switches.defaults))
    prompts = [render_or_empty(tokenizer, SAMPLE_QUESTION, **switches.variables(True, level, {})) for level in efforts]
    prompt_endings = [prompt.rpartition(SAMPLE_QUESTION["content"])[2].rstrip() for prompt in prompts]
    headers = {end.removesuffix(markers.opening) for end in prompt_endings if end.endswith(markers.opening)}
    tags = {end.removeprefix(header) for header in headers for end in prompt_endings if end.startswith(header)}
    openings = sorted(tag for tag in tags - {markers.opening, markers.close} if TAG.fullmatch(tag))
    # The two markers share all but their first characters, as `<think>` and `</think>` do.
    pairs = ((opening, markers.close.replace(markers.opening[1:], opening[1:])) for opening in openings)
    return replace(markers, by_effort=tuple(pairs))


def _find_well_known_markers(template: str, special_in_template: set[str]) -> ReasoningMarkers | None:
    """Return the well-known markers of reasoning that the template names, if any."""
    for markers in (MISTRAL, INNER):
        if special_in_template >= {markers.opening, markers.close}:
            return markers
    return THINK if THINK.opening in template or THINK.close in template else None


def _prompts_reasoning(tokenizer: ServingTokenizer, markers: ReasoningMarkers) -> bool:
    """Return whether a first prompt can open reasoning, close empty reasoning, or explain the markers.

    A template that only strips reasoning from the history may have been inherited by a model that does not reason.
    """
    switches: tuple[dict[str, bool], ...] = ({}, {"enable_thinking": True}, {"enable_thinking": False})
    prompts = (render_or_empty(tokenizer, SAMPLE_QUESTION, **switch) for switch in switches)
    return any(markers.opening in prompt or markers.close in prompt for prompt in prompts)


def has_unknown_reasoning_format(tokenizer: ServingTokenizer, reasoning_parser: ReasoningParser | None) -> bool:
    """Return whether the template renders earlier reasoning in a format that `reasoning_parser` does not parse."""
    if isinstance(reasoning_parser, ChannelReasoningParser):
        return False
    word = "sample_thought"
    call = plain_call("a" * 9, "f", {})
    answer = {"role": "assistant", "content": "", **dict.fromkeys(REASONING_KEYS, word)}
    # Some templates keep reasoning only next to a tool call, and some refuse calls.
    for message in (answer | {"tool_calls": [call]}, answer):
        prompt = render_or_empty(tokenizer, SAMPLE_QUESTION, message, enable_thinking=True)
        _, rendered_word, text_after = prompt.partition(word)
        if rendered_word:
            return reasoning_parser is None or not text_after.lstrip().startswith(reasoning_parser.stray_markers)
    return False
