"""Reranks with a language model: a document's score is the probability of "yes" against "no" as the next token.

A reranker in sentence-transformers' format names those two tokens (`settings.readout`), and its chat template takes the
roles `query` and `document`. Any other model gets the prompt on which Qwen3-Reranker was trained. Both put the query
before the document, so that all documents share it in the prefix cache. `LabelReader` runs the prompts.
"""

from msgspec import Struct
from starlette.requests import Request
from starlette.responses import Response

from dspark_spark.chat.conversation import Conversation
from dspark_spark.chat.rendering import rendering_within
from dspark_spark.http import refusals
from dspark_spark.http.body import ignored_headers, read_model
from dspark_spark.http.labels import LabelledPrompt, LabelReader
from dspark_spark.http.rerank.reply import build_ranking
from dspark_spark.http.rerank.request import DocumentLimit, RerankRequest
from dspark_spark.requests import preparation
from dspark_spark.requests.errors import bad_request, clip, json_response
from dspark_spark.requests.prompts import Ids, TokenizedPrompt, tokenize_kept_part
from dspark_spark.requests.text_limit import TextLimit
from dspark_spark.requests.tokenizer import decode_with_special

_SYSTEM_PROMPT = (
    "Judge whether the Document meets the requirements based on the Query and the Instruct provided. "
    'Note that the answer can only be "yes" or "no".'
)
_DEFAULT_INSTRUCTION = "Given a web search query, retrieve relevant passages that answer the query"
_SAMPLE_DOCUMENT = "a"
"""A document of one token, for measuring the tokens of a prompt without its document."""


class DecoderReranker(Struct, frozen=True):
    """The rerank routes of one language model."""

    labels: LabelReader

    async def rerank(self, request: Request) -> Response:
        """Sort documents by their relevance to a query."""
        labels = self.labels
        fields = await read_model(request, RerankRequest, labels.settings.max_body_bytes, refusals.RERANK)
        model = labels.admit(fields)
        texts = await preparation.run_if_large(fields.read_documents, labels.settings.max_prompts)
        prompts = await preparation.run(_PairPrompts, labels, fields)
        readings = await labels.read(request, fields, list(map(len, texts)), lambda i: prompts.build(i, texts[i]))
        body: object = {}
        if readings is not None:
            scores = [yes for yes, _ in readings.probabilities]
            body = build_ranking(fields, model, scores, readings.prompt_tokens)
        return json_response(body, headers=await ignored_headers(fields))


class _PairPrompts:
    """Builds the prompts of one request's documents. Raises ApiError."""

    def __init__(self, labels: LabelReader, fields: RerankRequest) -> None:
        self._labels = labels
        self._fields = fields
        self._reranker_token_ids = labels.settings.readout.relevance_token_ids
        self._begins_answer = self._reranker_token_ids is None and labels.needs_answer_prefix
        sample = self._render(_SAMPLE_DOCUMENT)
        self._label_token_ids = [(token,) for token in self._reranker_token_ids or self._find_yes_and_no()]
        self._overhead_tokens = len(sample.ids) - 1
        # The engine needs one position for the answer.
        self._limit = DocumentLimit(fields, self._overhead_tokens, labels.engine.max_context - 1, auto_truncate=False)

    def build(self, index: int, text: str) -> LabelledPrompt:
        """Return the prompt of the document at `index`, whose `text` is truncated if the request allows that."""
        tokenizer = self._labels.tokenizer
        limit = self._limit
        ids = tokenize_kept_part(tokenizer, text, limit.read_tokens)
        kept_count = min(len(ids), limit.kept_tokens or len(ids))
        may_cut_to_fit = limit.kept_tokens is not None and limit.kept_tokens <= limit.fitting_tokens
        while kept_count <= limit.fitting_tokens:
            is_whole = kept_count == len(ids)
            kept_text = text if is_whole else decode_with_special(tokenizer, ids[:kept_count]).decode(errors="ignore")
            prompt = self._render(kept_text)
            # Within the prompt, a text may have a few more tokens than it has alone.
            excess_tokens = len(prompt.ids) - self._overhead_tokens - limit.fitting_tokens
            if excess_tokens <= 0:
                return LabelledPrompt(prompt, self._label_token_ids)
            if not may_cut_to_fit or kept_count == 0:
                break
            kept_count = max(kept_count - excess_tokens, kept_count // 2)
        raise limit.explain_overflow(index)

    def _render(self, document: str) -> TokenizedPrompt:
        fields = self._fields
        if self._reranker_token_ids is not None:
            return TokenizedPrompt(self._render_in_reranker_roles(document))
        text = (
            f"<Instruct>: {fields.instruction or _DEFAULT_INSTRUCTION}\n<Query>: {fields.query}\n<Document>: {document}"
        )
        messages = [{"role": "system", "content": _SYSTEM_PROMPT}, {"role": "user", "content": text}]
        conversation = Conversation(messages, selection=None, param="query")
        return self._labels.render(conversation, begins_answer=self._begins_answer)

    def _render_in_reranker_roles(self, document: str) -> Ids:
        labels = self._labels
        instruction = self._fields.instruction or labels.settings.readout.default_instruction
        messages = [{"role": "system", "content": instruction}] if instruction else []
        messages += [{"role": "query", "content": self._fields.query}, {"role": "document", "content": document}]
        # These are the defaults of sentence-transformers, with which the model was trained.
        variables = {"add_generation_prompt": False, **labels.settings.readout.template_variables, "add_special": False}
        try:
            with rendering_within(TextLimit(labels.engine.max_context, "query")):
                return tuple(labels.tokenizer.encode_chat(messages, **variables))
        except ValueError as error:
            raise bad_request(f"query: the chat template refuses it: {clip(str(error))}", "query") from None

    def _find_yes_and_no(self) -> list[int]:
        """Return the first token of "yes" and of "no", skipping a token that is only SentencePiece's leading space."""
        tokenizer = self._labels.tokenizer
        space = " " if self._begins_answer else ""
        spellings = [tokenizer.encode(space + word, False) for word in ("yes", "no")]
        return [next(token for token in ids if tokenizer.decode_bytes((token,)).strip()) for ids in spellings]
