"""A verifier's part in remembering answers: it names the scopes, and may keep answers itself to copy from."""

from __future__ import annotations

import hashlib
import secrets
from pathlib import Path

from dspark.drafters.answers.folder import AnswerFile
from dspark.drafters.answers.memory import AnswerMemory
from dspark.drafters.answers.recall import Recall
from dspark_spark.engine.sequence import Sequence


class EarlierAnswers:
    """memory: None where only workers remember. vocab, target: its size and identity. Raises UserError.

    Without a folder the scopes are new at each start, so no worker gives this verifier what it learned before.
    """

    def __init__(self, memory: AnswerMemory | None, vocab: int, folder: Path | None = None, target: str = "") -> None:
        self._recall = Recall(memory, vocab) if memory else None
        self._file = folder and AnswerFile(folder, "verifier", target, memory)
        self._secret = self._file.secret if self._file else secrets.token_bytes(16)

    def begin(self, sequence: Sequence) -> None:
        """The request has got a slot, and no worker has heard of it yet. Its salt begins with its API key's digest."""
        salt = sequence.request.cache_salt.encode(errors="surrogatepass")
        scope = int.from_bytes(hashlib.blake2b(salt, key=self._secret, digest_size=8).digest())
        if sequence.lease is not None:
            sequence.lease.answer_scope = scope
        if sequence.copier is not None and self._recall is not None:
            sequence.copier.recall_from(self._recall, scope)

    def close(self) -> None:
        if self._file:
            self._file.close()
