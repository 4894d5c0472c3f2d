"""Collects one answer of the terminal chat from the server's stream, with its speed and its accepted draft tokens.

Besides OpenAI's fields, a dspark server sends `speculation` (counts of draft tokens), `dspark.from_draft` (which tokens
were accepted drafts) and `dspark_chat` (facts for this client). The command `/compare` answers a question without and
with speculation, and prints the `verdict`.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

from msgspec import Struct, field

from dspark.app.chat.timing import AnswerTiming

_TIE_FACTOR = 1.05
"""Rates that differ by less than this factor count as equal."""


class AnswerPiece(NamedTuple):
    """A part of an answer or of its reasoning, as it arrives."""

    text: str
    is_reasoning: bool
    is_drafted: bool


class ChatAnswer(Struct):
    """One answer and its statistics. An answer that overflows the context takes several requests, which are summed."""

    text: str = ""
    tokens: int = 0
    timing: AnswerTiming = field(default_factory=AnswerTiming)
    reasoning: str = ""
    is_cut: bool = False
    """Whether the answer has ended at a token limit."""
    is_stopped: bool = False
    """Whether the user has pressed Ctrl-C."""
    context_tokens: int = 0
    """The tokens of the last request's prompt and completion together."""
    facts: Mapping[str, Any] = {}
    """The last request's `dspark_chat`, such as `is_context_full` and `is_base_model`."""
    verified_drafts: int = 0
    accepted_drafts: int = 0
    verified_lookup_drafts: int = 0
    accepted_lookup_drafts: int = 0

    def add_event(self, event: Mapping[str, Any]) -> list[AnswerPiece]:
        """Add the text and the counts of a stream's event, and return the pieces to show."""
        if usage := event.get("usage"):
            self._add_counts(usage, event.get("speculation") or {})
        if facts := event.get("dspark_chat"):
            self.facts = facts
        pieces = []
        for choice in event["choices"]:
            if reason := choice.get("finish_reason"):
                self.is_cut = reason == "length"
            draft_flags = (choice.get("dspark") or {}).get("from_draft") or [False]
            # A token may end inside a character, so a chunk's text gets the colour of most of its tokens.
            is_drafted = sum(draft_flags) * 2 >= len(draft_flags)
            if reasoning := choice["delta"].get("reasoning"):
                self.reasoning += reasoning
                pieces.append(AnswerPiece(reasoning, is_reasoning=True, is_drafted=is_drafted))
            if text := choice["delta"].get("content"):
                self.text += text
                pieces.append(AnswerPiece(text, is_reasoning=False, is_drafted=is_drafted))
        return pieces

    def _add_counts(self, usage: Mapping[str, Any], speculation: Mapping[str, Any]) -> None:
        self.tokens += usage["completion_tokens"]
        self.context_tokens = usage.get("total_tokens", 0)
        self.verified_drafts += speculation.get("verified", 0)
        self.accepted_drafts += speculation.get("accepted", 0)
        if lookup := speculation.get("from_copies"):  # drafts by prompt lookup; other servers omit this
            self.verified_lookup_drafts += lookup["verified"]
            self.accepted_lookup_drafts += lookup["accepted"]

    def summary(self) -> str:
        """Return the line of statistics, which usually fits into 80 columns."""
        speed = f"{self.tokens} tokens, waited {self.timing.wait_s:.1f} s"
        if self.timing.tokens_per_s:
            speed += f", {self.timing.tokens_per_s:.1f} tokens/s"
        if not self.verified_drafts:
            return f"{speed}, no drafts"
        source = f" ({self.accepted_lookup_drafts} by prompt lookup)" if self.accepted_lookup_drafts else ""
        return f"{speed}, {self.accepted_drafts} of {self.verified_drafts} draft tokens accepted{source}"


def verdict(baseline: ChatAnswer, speculative: ChatAnswer) -> str:
    """Compare the decoding of one request without and with drafts, in a sentence."""
    times = (
        f"Decoding took {baseline.timing.decode_s:.1f} s without drafts, {speculative.timing.decode_s:.1f} s with them"
    )
    if (baseline.reasoning, baseline.text) != (speculative.reasoning, speculative.text):
        return f"{times}, but the texts differ: in bf16 and on GPUs a near-tie can fall the other way."
    if not (baseline.timing.tokens_per_s and speculative.timing.tokens_per_s):
        return "The text is the same, but it is too short to be timed."
    if not speculative.verified_drafts:
        return "The text is the same, but no drafts were used: none were found, or they would not have saved time."
    speedup = speculative.timing.tokens_per_s / baseline.timing.tokens_per_s
    if speedup > _TIE_FACTOR:
        speed = f"{speedup:.2f} times as fast"
    elif speedup < 1 / _TIE_FACTOR:
        speed = "slower"
    else:
        speed = "about as fast"
    if speculative.verified_lookup_drafts == speculative.verified_drafts:
        times = times.replace("with them", "with prompt lookup alone")
    return f"{times}: {speed}. The text is the same."
