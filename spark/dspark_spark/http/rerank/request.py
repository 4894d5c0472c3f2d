"""The request body of the rerank routes, and the limit on documents, which are truncated only on request."""

from typing import Annotated, Any, Literal

from pydantic import Field, SkipValidation

from dspark_spark.requests.errors import CONTEXT_OVERFLOW_CODE, ApiError, bad_request, unsupported_parameter
from dspark_spark.requests.field_types import WHOLE, Count, Positive, Switch, Text, optional
from dspark_spark.requests.schema import LabelFields


class RerankRequest(LabelFields):
    """Body of POST /v1/rerank, /v2/rerank and /rerank. `user` is accepted without effect."""

    query: Annotated[str, Field(min_length=1, description="a string that is not empty")]
    # `read_documents` checks it, and names the element that is wrong.
    documents: Annotated[
        SkipValidation[list[str | dict[str, Any]]], Field(description="a list of strings, or of objects with a text")
    ]
    top_n: Annotated[Count, WHOLE] | None = optional("how many of the best documents to return, or 0 for all")
    return_documents: Switch = None
    instruction: Text = None
    max_tokens_per_doc: Annotated[Positive, WHOLE] | None = optional("how many tokens of each document to keep")
    truncate_prompt_tokens: Annotated[int, Field(ge=-1), WHOLE] | None = optional(
        "how many tokens the query and a document may have together, or -1 for as many as fit"
    )
    truncation_side: Literal["right"] | None = optional('"right", since a document loses its end')
    user: Text = None

    def read_documents(self, max_documents: int) -> list[str]:
        """Return the text of each document. Raises ApiError 400."""
        documents: object = self.documents
        if not isinstance(documents, list):
            raise bad_request("documents: give a list of strings, or of objects with a text", "documents")
        if len(documents) > max_documents:
            message = f"documents: {len(documents)} documents, at most {max_documents} in one request"
            raise bad_request(message, "documents")
        texts = []
        for index, document in enumerate(documents):
            text = document.get("text") if isinstance(document, dict) else document
            if not isinstance(text, str):
                path = f"documents[{index}]"
                raise bad_request(f'{path}: give a string, or an object such as {{"text": "..."}}', path)
            if isinstance(document, dict) and document.get("image"):
                raise unsupported_parameter(f"documents[{index}].image", remedy="a document is text")
            texts.append(text)
        return texts


class DocumentLimit:
    """The token limit of each document in a request. Raises ApiError 400 if the query leaves no room.

    `other_tokens` counts the query and the special tokens or prompt around it. `max_tokens` is the model's input limit.
    """

    def __init__(self, fields: RerankRequest, other_tokens: int, max_tokens: int, *, auto_truncate: bool) -> None:
        asked_tokens = fields.truncate_prompt_tokens
        self._max_tokens = max_tokens
        self.fitting_tokens = max_tokens - other_tokens
        """The longest document that the model can read."""
        if self.fitting_tokens < 1:
            message = (
                f"This model's maximum context length is {max_tokens} tokens. However, the query takes {other_tokens}, "
                "which leaves none for a document. Please shorten the query."
            )
            raise bad_request(message, "query", CONTEXT_OVERFLOW_CODE)
        cut_lengths = [fields.max_tokens_per_doc] if fields.max_tokens_per_doc else []
        if asked_tokens is not None or auto_truncate:
            cut_lengths.append(self.fitting_tokens)
        if asked_tokens is not None and asked_tokens != -1:
            if asked_tokens <= other_tokens:
                message = (
                    f"truncate_prompt_tokens: {asked_tokens} leaves nothing of a document, since the query counts too; "
                    f"give at least {other_tokens + 1}, or -1 for as many as fit"
                )
                raise bad_request(message, "truncate_prompt_tokens")
            cut_lengths.append(asked_tokens - other_tokens)
        self.kept_tokens = min(cut_lengths, default=None)
        """The length to which a document is cut, or None if the request allows no cut."""

    @property
    def read_tokens(self) -> int:
        """The number of tokens to tokenize of a document, in order to truncate it or to see that it is too long."""
        return min(self.kept_tokens or self.fitting_tokens + 1, self.fitting_tokens + 1)

    def explain_overflow(self, index: int) -> ApiError:
        path = f"documents[{index}]"
        message = (
            f"This model's maximum context length is {self._max_tokens} tokens. However, {path} has more than the "
            f"{self.fitting_tokens} that are left beside the query. Please split it into shorter texts. To have it cut "
            f"instead, send truncate_prompt_tokens: -1, or max_tokens_per_doc: {self.fitting_tokens} or less."
        )
        return bad_request(message, path, CONTEXT_OVERFLOW_CODE)
