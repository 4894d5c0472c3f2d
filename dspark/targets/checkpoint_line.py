"""Lets a name stand for the target's weights wherever only drafts depend on them (`--checkpoint-line`).

A *line* is the checkpoints of one training run. Acceptance is exact for any drafter, so a worker that was started for
one checkpoint may draft for all, and answers that were remembered under one may be drafted from under the next.

Invariants:

- The name replaces only digests of weights. The handshake still compares the vocabulary, the tokenizer and the taps.
- Nothing that decides an answer uses it: not the `ModelIdentity`, the prefix cache, or the comparison of ranks.
"""

import re
from collections.abc import Iterator
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from dspark.models.config import DecoderConfig, TargetSizes
    from dspark.models.files.stored_tensor import StoredTensor
    from dspark.models.text.tokenizer import ChatTokenizer
    from dspark.targets.outline import TargetOutline

_NAME = re.compile(r"[A-Za-z0-9_./@-]{1,64}")
_IDENTITY_PREFIX = "line:"


def check_name(name: str) -> str:
    """Return the name of a line. Raises ValueError unless the handshake can carry it."""
    if not _NAME.fullmatch(name):
        raise ValueError("give 1 to 64 letters, digits or characters of _./@-, such as policy-run-7")
    return name


def is_line(target_identity: str) -> bool:
    """Return whether a target's identity in the handshake names a line, and not one checkpoint."""
    return target_identity.startswith(_IDENTITY_PREFIX)


def in_line(target: TargetOutline, line: str | None) -> TargetOutline:
    """Return the target as the handshake describes it: by the name of its line, if it has one."""
    return target if line is None else _LineOutline(target, line)


class _LineOutline:
    """A `TargetOutline` whose identity is its line, so that its weights are not read for a digest."""

    def __init__(self, checkpoint: TargetOutline, line: str) -> None:
        self._checkpoint = checkpoint
        self._line = line
        self.name = f"{checkpoint.name} (line {line})"
        self.digest_whole_files = checkpoint.digest_whole_files

    @property
    def config(self) -> DecoderConfig | TargetSizes:
        return self._checkpoint.config

    def tokenizer(self) -> ChatTokenizer | bytes:
        return self._checkpoint.tokenizer()

    def stored(self, only: frozenset[str] | None = None) -> Iterator[tuple[str, StoredTensor]]:
        return self._checkpoint.stored(only)

    def identity(self) -> str:
        return _IDENTITY_PREFIX + self._line
