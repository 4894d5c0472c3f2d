"""The layout of a token tree in a draft model's KV cache.

While the target verifies a round, the worker drafts the next round for several likely outcomes. These *guesses* share
the committed text and the drafts that were sent. Their own tokens are appended to that sequence as they are computed,
and each attends only to its ancestors:

    position   ...  20   21   22 | 23   24   25   26
    token      ...  the  sky  is | was  blue very dark
    parent     ...  19   20   21 | 21   22   22   23

This tree holds "the sky was dark", "the sky is blue" and "the sky is very". The sequence's next ordinary pass simply
overwrites it.

One sequence per guess would multiply the KV cache and the time to read it. The target never verifies a tree.
"""

from collections.abc import Sequence

from dspark.models.segments import TokenTree

MAX_TREE_TOKENS = 128
"""The positions that each sequence reserves for a tree. Further guesses would be too unlikely to matter."""


class DraftTreeBranches:
    """The tree after a committed text of `text_length` tokens. The KV cache already holds `trunk` after that text.

    A *path* is the tokens from the end of the text to a node. `_positions` maps it to that node's place in the cache.
    """

    def __init__(self, text_length: int, trunk: Sequence[int]) -> None:
        self.text_length = text_length
        self._positions = {tuple(trunk[:count]): text_length + count - 1 for count in range(len(trunk) + 1)}
        self._parents = [text_length + index - 1 for index in range(len(trunk))]

    @property
    def end(self) -> int:
        """The first position that the tree does not use."""
        return self.text_length + len(self._parents)

    def count_new_tokens(self, path: tuple[int, ...], logit_count: int) -> int:
        """Return how many of the last tokens of `path` need a pass, to give logits after `logit_count` of them."""
        cached = len(path) - logit_count
        while path[:cached] not in self._positions:
            cached -= 1
        return len(path) - cached

    def add(self, path: tuple[int, ...], new_tokens: int) -> None:
        """Give the next free positions to the last `new_tokens` of `path`."""
        for length in range(len(path) - new_tokens + 1, len(path) + 1):
            self._positions[path[:length]] = self.end
            self._parents.append(self._positions[path[: length - 1]])

    def describe(self) -> TokenTree:
        return TokenTree(self.text_length, tuple(self._parents))
