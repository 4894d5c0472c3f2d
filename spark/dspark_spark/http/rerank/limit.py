"""Decides how many tokens of a query and of a document the model reads. Texts are cut only on request.

`max_tokens_per_query` and `max_tokens_per_doc` apply first. If a pair is still too long and may be cut, its longer text
loses tokens first, as with transformers' `longest_first`. So a long query never leaves nothing of the documents.
"""

from msgspec import Struct

from dspark_spark.http.rerank.request import PairFields, TextPair
from dspark_spark.requests.errors import CONTEXT_OVERFLOW_CODE, ApiError, bad_request
from dspark_spark.requests.prompts import tokenize_kept_part
from dspark_spark.requests.tokenizer import TextTokenizer

_MIN_TEXT_TOKENS = 2
"""The shortest pair to which a cut may lead: one token of each text."""


class PairLengths(Struct, frozen=True):
    """The token counts of a pair's texts."""

    query: int
    document: int


class PairLimit:
    """The token limit of each pair in a request. Raises ApiError 400 if it leaves no room for the texts.

    `other_tokens` counts the special tokens or the prompt around the texts. `model_tokens` is the model's input limit.
    """

    def __init__(
        self, fields: PairFields, tokenizer: TextTokenizer, other_tokens: int, model_tokens: int, *, auto_truncate: bool
    ) -> None:
        self._fields = fields
        self._tokenizer = tokenizer
        self._model_tokens = model_tokens
        self._may_cut = fields.allows_cut(by_default=auto_truncate)
        self.max_tokens = model_tokens
        """The longest input that is allowed, including the other tokens."""
        asked_tokens = fields.truncate_prompt_tokens
        if asked_tokens is not None and asked_tokens != -1:
            if asked_tokens < other_tokens + _MIN_TEXT_TOKENS:
                message = (
                    f"truncate_prompt_tokens: {asked_tokens} leaves nothing of a text, since the tokens around the "
                    f"pair count too; give at least {other_tokens + _MIN_TEXT_TOKENS}, or -1 for as many as fit"
                )
                raise bad_request(message, "truncate_prompt_tokens")
            self.max_tokens = min(asked_tokens, model_tokens)
        self._text_tokens = max(self.max_tokens - other_tokens, 0)
        self._last_query: tuple[str, list[int], int] | None = None
        """The text, ids and kept length of the last query. Most requests have only one."""

    def tokenize(self, pair: TextPair) -> tuple[list[int], list[int], PairLengths]:
        """Return the ids of the query and of the document, and how many of them to keep. Raises ApiError 400.

        A long text is tokenized only in part, but then always beyond what is kept.
        """
        query = pair.query.text
        if self._last_query is None or self._last_query[0] != query:
            self._last_query = (query, *self._tokenize_text(query, self._fields.max_tokens_per_query))
        _, query_ids, query_tokens = self._last_query
        document_ids, document_tokens = self._tokenize_text(pair.document.text, self._fields.max_tokens_per_doc)
        return query_ids, document_ids, self._fit(pair, PairLengths(query_tokens, document_tokens), self._text_tokens)

    def shorten(self, pair: TextPair, lengths: PairLengths, excess_tokens: int) -> PairLengths:
        """Return shorter lengths for a pair whose prompt has turned out too long. Raises ApiError 400.

        Within a prompt, a text may have more tokens than it has alone, and a template may show it twice.
        """
        total_tokens = lengths.query + lengths.document
        text_tokens = total_tokens - excess_tokens
        if self._may_cut and total_tokens > _MIN_TEXT_TOKENS:
            return self._fit(pair, lengths, max(text_tokens, total_tokens // 2, _MIN_TEXT_TOKENS))
        # A client that has cut its documents to a length which should fit is not refused over a few tokens.
        is_cut_to_fit = 0 < (self._fields.max_tokens_per_doc or 0) <= self._text_tokens - lengths.query
        if is_cut_to_fit and text_tokens > lengths.query:
            return PairLengths(lengths.query, text_tokens - lengths.query)
        raise self._explain_overflow(pair, text_tokens - lengths.query)

    def _tokenize_text(self, text: str, asked_tokens: int | None) -> tuple[list[int], int]:
        """Return enough ids to cut a text or to see that it is too long, and how many of them its own limit leaves."""
        ids = tokenize_kept_part(self._tokenizer, text, min(asked_tokens or self._text_tokens, self._text_tokens) + 1)
        return ids, min(len(ids), asked_tokens or len(ids))

    def _fit(self, pair: TextPair, lengths: PairLengths, text_tokens: int) -> PairLengths:
        if lengths.query + lengths.document <= text_tokens:
            return lengths
        if not self._may_cut or text_tokens < _MIN_TEXT_TOKENS:
            raise self._explain_overflow(pair, text_tokens - lengths.query)
        shorter_tokens = min(lengths.query, lengths.document, text_tokens // 2)
        longer_tokens = text_tokens - shorter_tokens
        if lengths.query > lengths.document:
            return PairLengths(longer_tokens, shorter_tokens)
        return PairLengths(shorter_tokens, longer_tokens)

    def _explain_overflow(self, pair: TextPair, left_tokens: int) -> ApiError:
        """Return the 400 for a pair whose query leaves only `left_tokens` for the document."""
        opening = f"This model's maximum context length is {self._model_tokens} tokens. However,"
        if left_tokens < 1:
            path = pair.query.path
            remedy = "" if self._may_cut else " To have it cut instead, send truncate_prompt_tokens: -1."
            message = f"{opening} {path} leaves none for a document. Please shorten the query.{remedy}"
        else:
            path = pair.document.path
            message = (
                f"{opening} {path} has more than the {left_tokens} that are left beside the query. Please split it "
                "into shorter texts. To have it cut instead, send truncate_prompt_tokens: -1, or "
                f"max_tokens_per_doc: {left_tokens} or less."
            )
        return bad_request(message, path, CONTEXT_OVERFLOW_CODE)
