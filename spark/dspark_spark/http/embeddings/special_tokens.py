"""The special tokens that an embedding model's tokenizer puts around every text, such as [CLS] and [SEP]."""

from collections.abc import Sequence
from dataclasses import dataclass

from dspark_spark.requests.tokenizer import TextTokenizer


@dataclass(frozen=True, slots=True)
class SpecialTokens:
    """The ids before and after a text. Either list may be empty."""

    prefix: list[int]
    suffix: list[int]

    @classmethod
    def of(cls, tokenizer: TextTokenizer) -> SpecialTokens:
        """Find them by tokenizing a text with and without them."""
        plain = tokenizer.encode("a", False)
        whole = tokenizer.encode("a", True)
        start = whole.index(plain[0]) if plain else len(whole)
        return cls(whole[:start], whole[start + len(plain) :])

    def find_in(self, ids: Sequence[int]) -> SpecialTokens:
        """Return those of the two lists that `ids` begin and end with."""
        prefix = self.prefix if list(ids[: len(self.prefix)]) == self.prefix else []
        suffix = self.suffix if list(ids[len(ids) - len(self.suffix) :]) == self.suffix else []
        return SpecialTokens(prefix, suffix)

    def are_in(self, ids: Sequence[int]) -> bool:
        """Return whether the model has special tokens, and `ids` have all of them in their places."""
        return self.count > 0 and self.find_in(ids) == self

    @property
    def count(self) -> int:
        return len(self.prefix) + len(self.suffix)
