"""Decides which requests may take drafts from each other's finished answers.

Requests share answers only within a *scope*, which is a keyed hash of their cache salt. The verifier tells its workers
the scope of each request, and may also remember answers itself, for prompt lookup.
"""

import hashlib
import secrets
from pathlib import Path

from dspark.drafters.answers.folder import AnswerFile
from dspark.drafters.answers.memory import AnswerMemory
from dspark.drafters.answers.recall import AnswerRecall
from dspark_spark.engine.sequence import Sequence


class EarlierAnswers:
    """Assigns scopes to requests, and owns the verifier's memory of answers.

    `memory` is None if only workers remember answers. `vocab` is the size of the target's vocabulary, and `target`
    identifies the model. `folder` keeps the answers and the hash key across restarts. Without it, each start has new
    scopes, so workers use none of their older answers. The constructor raises UserError for an unusable folder.
    """

    def __init__(self, memory: AnswerMemory | None, vocab: int, folder: Path | None = None, target: str = "") -> None:
        self._recall = AnswerRecall(memory, vocab) if memory else None
        self._file = folder and AnswerFile(folder, "verifier", target, memory)
        self._secret = self._file.secret if self._file else secrets.token_bytes(16)

    def begin(self, sequence: Sequence) -> None:
        """Assign the scope of a request that has just got a slot, before any worker hears of it.

        The cache salt begins with the digest of the request's API key, so different keys never share a scope.
        """
        salt = sequence.request.cache_salt.encode(errors="surrogatepass")
        scope = int.from_bytes(hashlib.blake2b(salt, key=self._secret, digest_size=8).digest())
        if sequence.lease is not None:
            sequence.lease.answer_scope = scope
        if sequence.lookup is not None and self._recall is not None:
            sequence.lookup.recall_from(self._recall, scope)

    def close(self) -> None:
        if self._file:
            self._file.close()
