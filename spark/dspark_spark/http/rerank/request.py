"""The request bodies of the rerank and score routes. Each of them names pairs of a query and a document."""

from abc import abstractmethod
from typing import Annotated, Any, Literal

from msgspec import Struct
from pydantic import Field, SkipValidation

from dspark.models.text.readout import IDENTITY, SIGMOID
from dspark_spark.requests.errors import bad_request, unsupported_parameter
from dspark_spark.requests.field_types import WHOLE, Count, Switch, Text, optional, require_agreement
from dspark_spark.requests.schema import SearchFields

QUERY_FIELDS = ("queries", "text_1", "data_1")
DOCUMENT_FIELDS = ("documents", "items", "text_2", "data_2")
"""The names that vLLM accepts for the two sides of a score request."""
_TEXTS = "a string, or a list of strings or of objects with a text"
# `_read_texts` checks it, and names the element that is wrong.
_Texts = Annotated[SkipValidation[str | list[str | dict[str, Any]] | None], Field(description=_TEXTS)]


class PairText(Struct, frozen=True):
    """A query or a document, with its path in the request, which an error names."""

    text: str
    path: str


class TextPair(Struct, frozen=True):
    query: PairText
    document: PairText


class PairFields(SearchFields):
    """What the rerank and score routes all accept."""

    advice = "a reranker takes an instruction, and limits such as max_tokens_per_doc; /docs lists the fields"

    instruction: Text = None
    max_tokens_per_query: Annotated[Count, WHOLE] | None = optional("how many tokens of a query to keep, or 0 for all")
    max_tokens_per_doc: Annotated[Count, WHOLE] | None = optional("how many tokens of a document to keep, or 0 for all")
    truncate_prompt_tokens: Annotated[int, Field(ge=-1), WHOLE] | None = optional(
        "how many tokens the query and a document may have together, or -1 for as many as fit"
    )
    truncate: Switch = None
    truncation_side: Literal["right"] | None = optional('"right", since a text loses its end')
    truncation_direction: Literal["Right", "right"] | None = optional('"Right", since a text loses its end')
    raw_scores: Switch = None
    use_activation: Switch = None
    normalize: Switch = None

    @abstractmethod
    def read_pairs(self, max_pairs: int) -> list[TextPair]:
        """Return the pairs to score. Raises ApiError 400."""

    @abstractmethod
    def wants_logits(self, model_activation: str) -> bool:
        """Return whether the scores are logits, and not their sigmoids. Raises ApiError 400.

        `model_activation` is what the model's files apply to a logit.
        """

    def allows_cut(self, *, by_default: bool) -> bool:
        """Return whether a pair may be cut to fit. Raises ApiError 400."""
        has_length = None if self.truncate_prompt_tokens is None else True
        is_allowed = require_agreement(truncate=self.truncate, truncate_prompt_tokens=has_length)
        return by_default if is_allowed is None else is_allowed

    def _refuses_activation(self) -> bool:
        has_no_raw_scores = None if self.raw_scores is None else not self.raw_scores
        wants_activation = require_agreement(
            raw_scores=has_no_raw_scores, use_activation=self.use_activation, normalize=self.normalize
        )
        return wants_activation is False

    def _read_texts(self, names: tuple[str, ...], max_texts: int) -> list[PairText]:
        """Return the texts of the one field among `names` that the request has. Raises ApiError 400."""
        given_names = [name for name in names if getattr(self, name) is not None]
        if not given_names:
            raise bad_request(f"{names[0]}: missing; give {_TEXTS}", names[0], "missing_parameter")
        name, *others = given_names
        if others:
            raise bad_request(f"{others[0]}: it means the same as {name}; send only one", others[0])
        items: object = getattr(self, name)
        if isinstance(items, str):
            return [PairText(items, name)]
        if not isinstance(items, list):
            raise bad_request(f"{name}: give {_TEXTS}", name)
        if len(items) > max_texts:
            raise bad_request(f"{name}: {len(items)} texts, at most {max_texts} in one request", name)
        return [_read_text(item, f"{name}[{index}]") for index, item in enumerate(items)]


def _read_text(item: object, path: str) -> PairText:
    text = item.get("text") if isinstance(item, dict) else item
    if not isinstance(text, str):
        raise bad_request(f'{path}: give a string, or an object such as {{"text": "..."}}', path)
    if isinstance(item, dict) and item.get("image"):
        raise unsupported_parameter(f"{path}.image", remedy="a document is text")
    return PairText(text, path)


class RerankRequest(PairFields):
    """Body of POST /v1/rerank, /v2/rerank and /rerank. It has `documents`, or in TEI's form `texts`."""

    query: Annotated[str, Field(min_length=1, description="a string that is not empty")]
    documents: _Texts = None
    texts: _Texts = None
    top_n: Annotated[Count, WHOLE] | None = optional("how many of the best documents to return, or 0 for all")
    return_documents: Switch = None
    return_text: Switch = None

    def read_pairs(self, max_pairs: int) -> list[TextPair]:
        self.wants_documents()  # a contradiction is to be refused before the model runs
        query = PairText(self.query, "query")
        return [TextPair(query, document) for document in self._read_texts(("documents", "texts"), max_pairs)]

    def wants_logits(self, model_activation: str) -> bool:
        # Cohere's and TEI's clients expect a relevance from 0 to 1, whatever the model's files say.
        return self._refuses_activation()

    def wants_documents(self) -> bool:
        """Return whether the results repeat their documents, which TEI's do only on request. Raises ApiError 400."""
        is_wanted = require_agreement(return_documents=self.return_documents, return_text=self.return_text)
        return self.texts is None if is_wanted is None else is_wanted

    def list_documents(self) -> list[dict[str, Any]]:
        """Return each document as an object with a `text`. Call it only after `read_pairs` has checked them."""
        given = self.documents if self.texts is None else self.texts
        items = [given] if isinstance(given, str) else given or []
        return [{"text": item} if isinstance(item, str) else item for item in items]


class ScoreRequest(PairFields):
    """Body of POST /v1/score and /score: one query for all documents, or one for each, under any of vLLM's names."""

    queries: _Texts = None
    text_1: _Texts = None
    data_1: _Texts = None
    documents: _Texts = None
    items: _Texts = None
    text_2: _Texts = None
    data_2: _Texts = None
    encoding_format: Literal["float"] | None = optional('"float"')  # the examples in vLLM's manual send it

    def read_pairs(self, max_pairs: int) -> list[TextPair]:
        queries = self._read_texts(QUERY_FIELDS, max_pairs)
        documents = self._read_texts(DOCUMENT_FIELDS, max_pairs)
        if len(queries) == 1:
            queries *= len(documents)
        if len(queries) != len(documents):
            message = f"queries: {len(queries)} for {len(documents)} documents; give one, or one for each document"
            raise bad_request(message, "queries")
        return list(map(TextPair, queries, documents, strict=True))

    def wants_logits(self, model_activation: str) -> bool:
        # As in vLLM, the model's files choose the activation, so that thresholds carry over.
        if self._refuses_activation():
            return True
        if self.raw_scores is False or self.normalize:  # these ask for the sigmoid, and not for the model's choice
            return False
        if model_activation not in (IDENTITY, SIGMOID):
            message = f"use_activation: dspark lacks this model's {model_activation}; send false to get the logits"
            raise bad_request(message, "use_activation")
        return model_activation == IDENTITY
