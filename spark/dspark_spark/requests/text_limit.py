"""Keeps a text that is far too long from being tokenized whole, which takes about 400 bytes of memory per token.

The tokens of a long text are first counted in pieces. That count only decides whether to continue: an accepted text is
then tokenized whole, because the ids of its pieces would differ at their borders.
"""

from collections.abc import Callable, Sequence, Sized

from msgspec import Struct

from dspark_spark.requests import preparation
from dspark_spark.requests.errors import ContextOverflowError
from dspark_spark.requests.field_types import TruncationSide

PIECE_CHARS = 2**14
MIN_LIMIT_TOKENS = 2**16
"""The length up to which any prompt is tokenized, so that its refusal can give the exact count."""
MIN_WIDE_LIMIT_TOKENS = 2**18
"""The length up to which any text is tokenized if it is to be truncated or only counted."""

Encode = Callable[[str], Sized]


class TextLimit(Struct, frozen=True):
    """The limit on one text before tokenization. `param` is the request field that an error names."""

    max_context: int
    param: str = "prompt"
    truncated_side: TruncationSide | None = None
    """The side from which the caller will truncate the tokens. If it is set, a text of any length is accepted."""
    counts_only: bool = False
    """Whether the client only asks for the tokens, as it does to learn by how much a text is too long."""

    @property
    def max_tokens(self) -> int:
        """The most tokens of a text that is tokenized whole. The margin covers extra tokens at the pieces' borders."""
        if self.truncated_side or self.counts_only:
            return max(MIN_WIDE_LIMIT_TOKENS, 2 * self.max_context)
        return max(MIN_LIMIT_TOKENS, self.max_context + self.max_context // 8)

    def apply(self, text: str, encode: Encode, image_markers: Sequence[str] = ()) -> str:
        """Return the text, or a part of it that is longer than any prompt. Raises ContextOverflowError.

        All `image_markers` are kept, even those of the part that is cut off, since the caller checks their number.
        """
        preparation.raise_if_cancelled()
        if len(text.encode("utf-8", "surrogatepass")) <= self.max_tokens:  # a token has at least one byte
            return text
        # The pieces begin at fixed places, so a cut on the left stays where it is while a conversation grows.
        starts = range(0, len(text), PIECE_CHARS)
        token_count = 0
        for start in reversed(starts) if self.truncated_side == "left" else starts:
            end = start + PIECE_CHARS
            token_count += len(encode(text[start:end]))
            preparation.raise_if_cancelled()
            if token_count <= self.max_tokens:
                continue
            if self.truncated_side is None:
                raise ContextOverflowError(token_count, self.max_context, self.param, is_lower_bound=True)
            kept_text = text[start:] if self.truncated_side == "left" else text[:end]
            lost_markers = "".join(marker * (text.count(marker) - kept_text.count(marker)) for marker in image_markers)
            return lost_markers + kept_text if self.truncated_side == "left" else kept_text + lost_markers
        return text
