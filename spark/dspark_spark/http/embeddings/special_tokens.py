"""The special tokens that an embedding model's tokenizer puts around every text, such as [CLS] and [SEP]."""

from collections.abc import Sequence

from msgspec import Struct

from dspark_spark.requests.tokenizer import TextTokenizer


class SpecialTokens(Struct, frozen=True):
    """The ids before and after a text. Either list may be empty."""

    prefix: list[int]
    suffix: list[int]

    @classmethod
    def of(cls, tokenizer: TextTokenizer) -> SpecialTokens:
        """Find the special tokens by tokenizing a text with and without them."""
        ids_without_special = tokenizer.encode("a", False)
        ids_with_special = tokenizer.encode("a", True)
        start = ids_with_special.index(ids_without_special[0]) if ids_without_special else len(ids_with_special)
        return cls(ids_with_special[:start], ids_with_special[start + len(ids_without_special) :])

    def find_in(self, ids: Sequence[int]) -> SpecialTokens:
        """Return a copy that keeps the prefix only if `ids` begin with it, and the suffix only if they end with it."""
        prefix = self.prefix if list(ids[: len(self.prefix)]) == self.prefix else []
        suffix = self.suffix if list(ids[len(ids) - len(self.suffix) :]) == self.suffix else []
        return SpecialTokens(prefix, suffix)

    def are_in(self, ids: Sequence[int]) -> bool:
        """Return whether the model has special tokens, and `ids` have all of them in their places."""
        return self.count > 0 and self.find_in(ids) == self

    @property
    def count(self) -> int:
        return len(self.prefix) + len(self.suffix)
