"""What an engine may ask of a target's files. `dspark.targets.source` opens them."""

from collections.abc import Iterator
from pathlib import Path
from typing import Protocol

from dspark.models.config import DecoderConfig
from dspark.models.files.ngram_table import NgramTable
from dspark.models.files.stored_tensor import StoredTensor
from dspark.models.text.tokenizer import ChatTokenizer


class TargetSource(Protocol):
    """A target on disk, of any architecture. `config` and `stored` raise ModelConfigError for one of no family."""

    name: str
    path: Path
    digest_whole_files: bool

    @property
    def config(self) -> DecoderConfig: ...

    def tokenizer(self) -> ChatTokenizer: ...

    def suppressed_ids(self) -> tuple[int, ...]:
        """The tokens that its publisher forbids."""
        ...

    def stored(self, only: frozenset[str] | None = None) -> Iterator[tuple[str, StoredTensor]]:
        """The weights as the files have them, without a copy."""
        ...

    def ngram_table(self) -> NgramTable | None:
        """Open the table of `config.ngrams`, which is not among the `stored` weights. Raises ModelConfigError."""
        ...

    def find_hole(self) -> str:
        """Describe the first of the weights' `holes`, or return an empty string. The result is cached."""
        ...

    def close(self) -> None:
        """Let go of what was read of the files; it is read again when it is wanted."""
        ...

    def identity(self) -> str:
        """Return the digest that names the target in the handshake with a drafter worker."""
        ...

    def weights_digest(self) -> str:
        """Return the digest of every byte of the weights. Only the first start with a file reads it for this."""
        ...
