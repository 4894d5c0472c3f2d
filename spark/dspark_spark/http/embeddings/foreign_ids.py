"""Recognises token ids that another tokenizer has made, whose vectors would be noise.

Ids carry no mark of their origin, so the evidence is indirect. A tokenizer spells a word in only one way, and with BPE,
Unigram and WordPiece a run of that word's tokens, taken alone, is spelled the same way again. So if one token, or two
neighbours within a word, come out differently when their text is tokenized again, no text has produced them. Since
this looks at no more than two tokens at a time, it holds for any slice of a longer list.

Foreign ids that happen to spell words properly cannot be told from the model's own, so they get only a warning.
"""

from __future__ import annotations

import logging
import re
import threading
from collections.abc import Sequence
from functools import lru_cache
from itertools import pairwise

from dspark_spark.http.embeddings.special_tokens import EmbeddingTokenizer, SpecialTokens
from dspark_spark.requests.errors import ApiError, bad_request
from dspark_spark.requests.prompts import check_ids

logger = logging.getLogger(__name__)

_REMEDY = (
    "Send texts instead. LangChain's OpenAIEmbeddings sends OpenAI's token ids unless you set "
    "check_embedding_ctx_length=False."
)
_EXAMINED_TOKENS = 512
"""The leading tokens of an input that are examined, which bounds the cost."""
_MIN_DISTINCT_FAULTS = 3
_MIN_FAULTS_PER_TOKEN = 0.01
"""A refusal needs both minimums, since a client may join separately tokenized texts, or use spare tokens as markers.

OpenAI's ids of English text have about 0.5 faults per token in BERT's vocabulary, but only 0.02 in Qwen's.
"""
_CACHED_VERDICTS = 1 << 16

# Only ASCII is judged, because normalisers and pre-tokenizers differ between implementations for everything else.
_WORD = re.compile(rb" ?[A-Za-z0-9]{2,}")
_WORD_BEGINNING = re.compile(rb" ?[A-Za-z]+")
_WORD_CONTINUATION = re.compile(rb"[a-z]+")
_PLACEHOLDER = re.compile(rb" ?\[(unused|PAD)\d+\]")
"""A token that only fills the vocabulary. BERT has about a thousand, at the ids of OpenAI's most frequent tokens."""


class ForeignIdCheck:
    """The thread-safe check of the token ids that clients send to one model."""

    def __init__(self, tokenizer: EmbeddingTokenizer, special_tokens: SpecialTokens) -> None:
        self._tokenizer = tokenizer
        self._special_tokens = special_tokens
        self._is_impossible = lru_cache(_CACHED_VERDICTS)(self._judge)
        self._first_warning = threading.Lock()

    def check(self, ids: Sequence[int], path: str) -> None:
        """Raise ApiError 400 for ids that are evidently foreign, and warn once of ids that may be."""
        try:
            check_ids(self._tokenizer, ids, path)
        except ApiError as error:
            message = f"{error}. The ids must be this model's own. {_REMEDY}"
            raise bad_request(message, error.body.error.param) from None
        if self._special_tokens.are_in(ids):
            return
        examined = ids[:_EXAMINED_TOKENS]
        faults = self.find_faults(examined)
        if len(set(faults)) >= _MIN_DISTINCT_FAULTS and len(faults) >= _MIN_FAULTS_PER_TOKEN * len(examined):
            message = (
                f"{path}: these token ids are another tokenizer's, so their vector would be noise. This model's "
                f"tokenizer never gives {list(faults[0])}, for example. {_REMEDY}"
            )
            raise bad_request(message, path)
        if self._first_warning.acquire(blocking=False):  # it is never released
            logger.warning(
                "a client has sent token ids to /v1/embeddings. Unless this model's own tokenizer has made them, "
                "their vectors are noise. %s This warning is given once.",
                _REMEDY,
            )

    def find_faults(self, ids: Sequence[int]) -> list[tuple[int, ...]]:
        """Return the single ids and the pairs of neighbours that the tokenizer gives for no text."""
        runs: list[tuple[int, ...]] = [(token_id,) for token_id in ids]
        runs += pairwise(ids)
        return [run for run in runs if self._is_impossible(run)]

    def _judge(self, run: tuple[int, ...]) -> bool:
        """Return whether no text gives this one token or pair of tokens. In doubt the answer is no."""
        pieces = [self._tokenizer.decode_bytes([token_id]) for token_id in run]
        text = b"".join(pieces)
        if len(run) == 1:
            if _PLACEHOLDER.fullmatch(text):
                return run[0] not in self._tokenizer.encode(text.decode(), False)
            is_within_word = _WORD.fullmatch(text)
        else:
            is_within_word = _WORD_BEGINNING.fullmatch(pieces[0]) and _WORD_CONTINUATION.fullmatch(pieces[1])
        if not is_within_word:
            return False
        for given in (text, text.lstrip()):  # some tokenizers add the leading space themselves
            ids = self._tokenizer.encode(given.decode(), False)
            if self._tokenizer.decode_bytes(ids) == text:
                return tuple(ids) != run
        return False
