"""The interface through which engines read a model's files, in any format. `dspark.targets.source` opens them."""

from collections.abc import Iterator
from pathlib import Path
from typing import Protocol

from dspark.models.config import DecoderConfig
from dspark.models.files.ngram_table import NgramTable
from dspark.models.files.stored_tensor import StoredTensor
from dspark.models.text.tokenizer import ChatTokenizer


class TargetSource(Protocol):
    """A model on disk. `config` and `stored` raise ModelConfigError unless its architecture is in `families`."""

    name: str
    path: Path
    digest_whole_files: bool  # whether `identity` covers every byte, instead of only the ends of each file

    @property
    def config(self) -> DecoderConfig: ...

    def tokenizer(self) -> ChatTokenizer: ...

    def suppressed_ids(self) -> tuple[int, ...]:
        """Return the tokens that the model must never generate (`suppress_tokens`)."""

    def stored(self, only: frozenset[str] | None = None) -> Iterator[tuple[str, StoredTensor]]:
        """Yield the weights, or those named in `only`, by name. They are memory-mapped, in their file's format."""

    def stored_with_fp8(self) -> Iterator[tuple[str, StoredTensor]]:
        """Yield all weights as `stored` does, but a checkpoint's FP8 matrices in an `Fp8Format` instead of floats."""

    def ngram_table(self) -> NgramTable | None:
        """Open the table of `config.ngrams`, which is not among the `stored` weights. Raises ModelConfigError."""

    def find_hole(self) -> str:
        """Describe the first run of zeros that an incomplete download has left, or return "". The result is cached."""

    def close(self) -> None:
        """Free what has been parsed of the files. It is parsed again on the next use."""

    def identity(self) -> str:
        """Return the digest that names the target in the handshake with a drafter worker."""

    def weights_digest(self) -> str:
        """Return the digest of every byte of the weights. Only the first start with a file reads it for this."""
