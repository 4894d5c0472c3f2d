"""Derives the markers around a model's reasoning and content, its *layout*, from its chat template.

The template renders sample answers with and without a *thought*, which is a known word in place of the reasoning (see
`samples`). The differences show the markers. A *frame* is the pair of markers that some models put around their
content. An *atom* is a special token, a tag, a word or a single character.
"""

import re
from copy import replace

from dspark_spark.chat.derivation.description import AnswerMarkers
from dspark_spark.chat.derivation.samples import (
    CONTENT,
    FUNCTIONS,
    OFF,
    STRING_ARGUMENTS,
    THOUGHT,
    TemplateSampleRenderer,
    sample_answer,
)
from dspark_spark.chat.reasoning import INNER, MISTRAL, THINK, ReasoningMarkers
from dspark_spark.chat.reasoning_switches import OTHER_SWITCHES
from dspark_spark.chat.tools.formats import ContentFrame

_CALLS = [(FUNCTIONS[0], STRING_ARGUMENTS)]


def find_layout(renderer: TemplateSampleRenderer) -> AnswerMarkers:
    """Return the template's layout. `calls.find_calls` fills in the frame's `before_calls` later."""
    reasoning = _find_reasoning(renderer)
    before, content, close = without_reasoning(renderer.turn(content=CONTENT), reasoning).partition(CONTENT)
    opening = before.lstrip("\n") if before.strip() else ""
    close = close if close.strip() else ""
    frame = ContentFrame(opening, close) if content and (opening or close) else None
    return AnswerMarkers(reasoning, frame, keeps_reasoning=bool(_find_reasoning_close(renderer)))


def without_reasoning(turn: str, markers: ReasoningMarkers | None) -> str:
    """Remove the empty reasoning block, such as `<think></think>`, with which a template may begin an answer."""
    if markers is None:
        return turn
    return re.sub(rf"\A\s*(?:{re.escape(markers.open)})?\s*{re.escape(markers.close)}\n{{0,2}}", "", turn)


def find_off_variables(renderer: TemplateSampleRenderer) -> dict[str, str | int | bool]:
    """Return the template variables that turn reasoning off, or nothing if `enable_thinking` or `thinking` does."""
    default_prompt = renderer.render(None)
    if renderer.render(None, **OFF) != default_prompt:
        return {}
    for name, value in OTHER_SWITCHES.items():
        if renderer.render(None, **{name: value}) not in ((), default_prompt):  # () means that the template refuses
            return {name: value}
    return {}


def _find_reasoning(renderer: TemplateSampleRenderer) -> ReasoningMarkers | None:
    """Return the markers around a thought, or else the well-known markers that the template's source contains."""
    source = renderer.tokenizer.template_source
    well_known_markers = next((markers for markers in (THINK, MISTRAL, INNER) if markers.close in source), None)
    close = _find_reasoning_close(renderer)
    if not close or (well_known_markers is not None and close.startswith(well_known_markers.close)):
        return well_known_markers
    opening = _find_reasoning_opening(renderer, close)
    if not opening or opening.endswith(close):
        return well_known_markers
    markers = ReasoningMarkers(opening, close)
    is_prompted = renderer.after_question().rstrip().endswith(opening)
    return replace(markers, may_skip=not is_prompted and renderer.turn(content=CONTENT).lstrip().startswith(close))


def _find_reasoning_close(renderer: TemplateSampleRenderer) -> str:
    """Return the marker after a thought, without the markup of the content or the call that follows."""
    text_to_content, has_content, _ = renderer.turn(THOUGHT, CONTENT).partition(THOUGHT)[2].partition(CONTENT)
    text_to_call = renderer.turn(THOUGHT, calls=_CALLS).partition(THOUGHT)[2].partition(FUNCTIONS[0])[0].strip()
    text_to_content = text_to_content.strip() if has_content else ""
    content_opening = renderer.turn(content=CONTENT).partition(CONTENT)[0].strip()
    if content_opening and content_opening != text_to_content and text_to_content.endswith(content_opening):
        return text_to_content.removesuffix(content_opening).strip()
    if text_to_content:
        return renderer.common_prefix(text_to_content, text_to_call).strip() or text_to_content
    # The template renders reasoning only before a call. The marker is the first atom after it, if that is a tag.
    return next(filter(renderer.is_tag, renderer.atoms(text_to_call)[:1]), "")


def _find_reasoning_opening(renderer: TemplateSampleRenderer, close: str) -> str:
    """Return the marker before a thought: the shortest text there that some rendering without reasoning lacks."""
    answers_with_thought = (sample_answer(THOUGHT, CONTENT), sample_answer(THOUGHT, calls=_CALLS))
    rendered_answer = next(text for text in map(renderer.after_question, answers_with_thought) if THOUGHT in text)
    prompt = renderer.after_question()
    # Only the prompt has the opening marker in some templates. In others it has a whole, empty reasoning.
    text_before_thought = max(
        rendered_answer.partition(THOUGHT)[0].rstrip(), prompt.rstrip().removesuffix(close).rstrip(), key=len
    )
    texts_without_thought = (
        prompt,
        renderer.after_question(None, **OFF),
        renderer.after_question(sample_answer(content=CONTENT)),
    )
    shared_prefixes = [renderer.common_prefix(text_before_thought, other) for other in texts_without_thought]
    shorter_prefixes = (prefix for prefix in shared_prefixes if prefix != text_before_thought)
    text_before_marker = max(shorter_prefixes, key=len, default=None)
    if text_before_marker is None:
        return next(filter(renderer.is_tag, renderer.atoms(text_before_thought)[-1:]), "")
    # All that the model writes before a thought is part of the marker.
    text_before_marker = min(text_before_marker, renderer.header, key=len)
    opening = text_before_thought[len(text_before_marker) :]
    last_shared = "".join(renderer.atoms(text_before_marker)[-1:])
    # A word can be the inside of a marker with several tags, such as `<|open|>think<|sep|>`.
    return last_shared + opening if opening[0].isalnum() and renderer.is_tag(last_shared) else opening.strip()
