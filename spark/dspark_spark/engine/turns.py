"""The rule by which requests take turns, so that a small request never waits for a whole bulk request.

A request's *size* is its number of sequences: its choices of all prompts, its documents, questions or inputs.

- An engine takes a few sequences of each request at a time, and then lets the others go.
- A queue of whole requests before an engine, such as the router's, keeps the *size classes* apart. A request waits
  there only for those of its own class, and leaves it to the engine to share the time between the classes.
"""

from bisect import bisect_left

CHOICES_AT_ONCE = 16
"""The sequences of one request that a language model's engine takes at a time, however few slots it has."""
_SIZE_CLASS_LIMITS = (CHOICES_AT_ONCE, 64, 256, 1024)
"""The largest size in each class but the last."""


def count_at_once(sequence_count: int, slots: int) -> int:
    """Return how many of a request's sequences are in an engine with this many slots at a time.

    A bulk request may fill most of a large engine. A quarter stays free, so that other requests start at once.
    """
    return min(sequence_count, max(CHOICES_AT_ONCE, slots * 3 // 4))


def find_size_class(sequence_count: int) -> int:
    """Return the size class of a request. It is 0 for an ordinary one, whose sequences all enter the engine at once."""
    return bisect_left(_SIZE_CLASS_LIMITS, sequence_count)
