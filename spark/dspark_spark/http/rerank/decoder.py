"""Reranks with a language model: a document's score is the probability of "yes" against "no" as the next token.

A reranker in sentence-transformers' format names those two tokens (`settings.readout`). `prompts` renders the prompts,
and `LabelReader` runs them.
"""

import math
import sys

from starlette.requests import Request
from starlette.responses import Response

from dspark.models.text.readout import SIGMOID
from dspark_spark.http.body import ignored_headers
from dspark_spark.http.labels import LabelledPrompt, LabelReader
from dspark_spark.http.rerank.limit import PairLimit
from dspark_spark.http.rerank.prompts import SAMPLE, ChatPrompts, RerankerPrompts
from dspark_spark.http.rerank.reply import build_reply
from dspark_spark.http.rerank.request import PairFields, TextPair
from dspark_spark.http.rerank.routes import read_pairs
from dspark_spark.requests import preparation
from dspark_spark.requests.errors import json_response
from dspark_spark.requests.tokenizer import decode_with_special


class DecoderReranker:
    """Answers the rerank and score routes with one language model."""

    def __init__(self, labels: LabelReader) -> None:
        self._labels = labels
        token_ids = labels.settings.readout.relevance_token_ids
        self._prompts = ChatPrompts(labels) if token_ids is None else RerankerPrompts(labels, token_ids)

    async def answer(self, request: Request, fields: PairFields) -> Response:
        """Score the request's pairs."""
        labels = self._labels
        model = labels.admit(fields)
        wants_logits = fields.wants_logits(SIGMOID)
        pairs = await read_pairs(request, fields, labels.settings.max_prompts)
        limit = await preparation.run(self._find_limit, fields)
        text_lengths = [len(pair.query.text) + len(pair.document.text) for pair in pairs]
        readings = await labels.read(
            request, fields, text_lengths, lambda index: self._build_prompt(pairs[index], fields.instruction, limit)
        )
        body: object = {}
        if readings is not None:
            scores = [_log_odds(yes, no) if wants_logits else yes for yes, no in readings.probabilities]
            body = build_reply(fields, model, scores, readings.prompt_tokens)
        return json_response(body, headers=await ignored_headers(fields))

    def _find_limit(self, fields: PairFields) -> PairLimit:
        sample = self._prompts.render(SAMPLE, SAMPLE, fields.instruction)
        other_tokens = len(sample.ids) - 2
        model_tokens = self._labels.engine.max_context - 1  # the engine needs one position for the answer
        return PairLimit(fields, self._labels.tokenizer, other_tokens, model_tokens, auto_truncate=False)

    def _build_prompt(self, pair: TextPair, instruction: str | None, limit: PairLimit) -> LabelledPrompt:
        """Return a pair's prompt, whose texts are cut if the request allows that. Raises ApiError 400."""
        query_ids, document_ids, kept = limit.tokenize(pair)
        while True:  # it ends, since `shorten` removes at least one token or raises
            query = self._cut(pair.query.text, query_ids, kept.query)
            document = self._cut(pair.document.text, document_ids, kept.document)
            prompt = self._prompts.render(query, document, instruction)
            excess_tokens = len(prompt.ids) - limit.max_tokens
            if excess_tokens <= 0:
                return LabelledPrompt(prompt, [(token,) for token in self._prompts.relevance_token_ids])
            kept = limit.shorten(pair, kept, excess_tokens)

    def _cut(self, text: str, ids: list[int], kept_count: int) -> str:
        if kept_count == len(ids):
            return text
        return decode_with_special(self._labels.tokenizer, ids[:kept_count]).decode(errors="ignore")


def _log_odds(yes: float, no: float) -> float:
    """Return the logit of "yes" minus that of "no". It is finite, as JSON demands, even if a probability is 0."""
    return math.log(max(yes, sys.float_info.min)) - math.log(max(no, sys.float_info.min))
