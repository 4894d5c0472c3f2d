"""Divides the time of a chat's answer into the time to its first token and the decoding of the later tokens.

That wait covers the model's load, the queue and the prefill. The tokens of a stream's first event were computed during
the wait, so they do not count as decoded, however many they are. The web chat does the same in `timing.mjs`.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any


@dataclass(slots=True)
class AnswerTiming:
    """The times of an answer, summed over its requests."""

    wait_s: float = 0.0
    decode_s: float = 0.0
    decoded_tokens: int = 0

    @property
    def tokens_per_s(self) -> float | None:
        """The decoding rate, or None if all tokens came at once."""
        return self.decoded_tokens / self.decode_s if self.decoded_tokens > 0 and self.decode_s > 0 else None


class AnswerStopwatch:
    """Follows the streams of one answer, and adds each to `timing` when its usage arrives."""

    def __init__(self, timing: AnswerTiming, began_s: float) -> None:
        self._timing = timing
        self._waiting_since_s = began_s
        self._first_event_tokens = 0
        self._first_token_s = began_s
        self._last_token_s = began_s

    def follow(self, event: Mapping[str, Any], now_s: float) -> None:
        """Record a stream event that arrived at the time `now_s`."""
        if tokens := sum(map(_count_tokens, event["choices"])):
            self._last_token_s = now_s
            if not self._first_event_tokens:
                self._first_event_tokens = tokens
                self._first_token_s = now_s
        if event.get("usage"):
            self._end_stream(event, now_s)

    def _end_stream(self, event: Mapping[str, Any], now_s: float) -> None:
        if self._first_event_tokens:
            # Either time can be too short: ours behind a proxy that buffers, and the server's after a failover.
            server_decode_s = (event.get("timings") or {}).get("predicted_ms", 0) / 1000
            decode_s = max(self._last_token_s - self._first_token_s, server_decode_s)
            self._timing.decode_s += decode_s
            self._timing.decoded_tokens += event["usage"]["completion_tokens"] - self._first_event_tokens
            self._timing.wait_s += max(0.0, self._last_token_s - self._waiting_since_s - decode_s)
        else:
            self._timing.wait_s += now_s - self._waiting_since_s
        self._waiting_since_s = now_s
        self._first_event_tokens = 0


def _count_tokens(choice: Mapping[str, Any]) -> int:
    """Return the number of tokens in a choice of an event. Heartbeats and the progress of a prefill have none."""
    if origins := (choice.get("dspark") or {}).get("from_draft"):
        return len(origins)
    return 1 if choice["delta"].get("content") or choice["delta"].get("reasoning") else 0
