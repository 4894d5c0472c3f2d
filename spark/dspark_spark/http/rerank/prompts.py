"""The prompts with which a language model judges a query and a document.

A reranker in sentence-transformers' format has a chat template for the roles `query` and `document`. Any other model
gets the prompt on which Qwen3-Reranker was trained. Both put the query before the document, so that all documents share
it in the prefix cache.

Invariant: the query, the document and any instruction each change the prompt. Jinja renders what a template does not
expect as nothing, so a model could otherwise give one score to all documents without an error.
"""

from collections.abc import Callable
from functools import cached_property

from dspark_spark.chat.conversation import Conversation
from dspark_spark.chat.rendering import rendering_within
from dspark_spark.http.labels import LabelReader
from dspark_spark.requests.errors import ApiError, clip, unsupported_parameter
from dspark_spark.requests.prompts import TokenizedPrompt
from dspark_spark.requests.text_limit import TextLimit

_SYSTEM_PROMPT = (
    "Judge whether the Document meets the requirements based on the Query and the Instruct provided. "
    'Note that the answer can only be "yes" or "no".'
)
_DEFAULT_INSTRUCTION = "Given a web search query, retrieve relevant passages that answer the query"
SAMPLE = "a"
"""A text of one token, which stands in for a query or a document."""


class _TemplateError(ApiError):
    """The 400 for messages that a reranker's template refuses."""

    def __init__(self, cause: ValueError) -> None:
        super().__init__(400, f"query: the chat template refuses it: {clip(str(cause))}", param="query")


def _changes_prompt(render: Callable[[str], TokenizedPrompt]) -> bool:
    """Return whether the text that `render` takes reaches the prompt. It does not if the template raises an error."""
    try:
        # The samples begin alike, since a template that expects parts may show a string's first character.
        return render("a b").ids != render("a c").ids
    except _TemplateError:
        return False


class ChatPrompts:
    """Asks a chat model whether a document is relevant. Its methods raise ApiError."""

    def __init__(self, labels: LabelReader) -> None:
        self._labels = labels

    def render(self, query: str, document: str, instruction: str | None) -> TokenizedPrompt:
        """Return a pair's prompt. `LabelReader` refuses a template that leaves the user's message out."""
        text = f"<Instruct>: {instruction or _DEFAULT_INSTRUCTION}\n<Query>: {query}\n<Document>: {document}"
        messages = [{"role": "system", "content": _SYSTEM_PROMPT}, {"role": "user", "content": text}]
        conversation = Conversation(messages, selection=None, param="query")
        return self._labels.render(conversation, begins_answer=self._labels.needs_answer_prefix)

    @cached_property
    def relevance_token_ids(self) -> tuple[int, ...]:
        """The first token of "yes" and of "no", skipping a token that is only SentencePiece's leading space."""
        tokenizer = self._labels.tokenizer
        space = " " if self._labels.needs_answer_prefix else ""
        spellings = [tokenizer.encode(space + word, False) for word in ("yes", "no")]
        return tuple(next(token for token in ids if tokenizer.decode_bytes((token,)).strip()) for ids in spellings)


class RerankerPrompts:
    """Renders a reranker's own template. Its methods raise ApiError."""

    def __init__(self, labels: LabelReader, relevance_token_ids: tuple[int, ...]) -> None:
        self.relevance_token_ids = relevance_token_ids
        self._labels = labels
        self._readout = labels.settings.readout

    def render(self, query: str, document: str, instruction: str | None) -> TokenizedPrompt:
        """Return a pair's prompt."""
        has_parts = self._takes_parts
        if not instruction:
            return self._render(query, document, has_parts=has_parts)
        if self._shows_system_message:
            return self._render(query, document, has_parts=has_parts, system_text=instruction)
        if self._shows_instruction_variable:
            return self._render(query, document, has_parts=has_parts, variable=instruction)
        raise unsupported_parameter("instruction", remedy="this reranker's chat template has no place for one")

    @cached_property
    def _takes_parts(self) -> bool:
        """Whether the template gets lists of parts. If the files name no format, it does where strings do not work."""
        content_format = self._readout.content_format
        has_parts = content_format == "structured"
        if content_format == "auto":
            has_parts = not self._shows_pair(has_parts=False)
        if not self._shows_pair(has_parts=has_parts):
            self._render(SAMPLE, SAMPLE, has_parts=has_parts)  # a template's own error says more
            message = (
                f"{self._labels.engine.model_name!r} is a reranker whose chat template leaves the query or the "
                "document out; give it a template that shows the roles query and document, or serve another model"
            )
            raise ApiError(404, message, code="unsupported_route")
        return has_parts

    def _shows_pair(self, *, has_parts: bool) -> bool:
        shows_query = _changes_prompt(lambda text: self._render(text, SAMPLE, has_parts=has_parts))
        return shows_query and _changes_prompt(lambda text: self._render(SAMPLE, text, has_parts=has_parts))

    @cached_property
    def _shows_system_message(self) -> bool:
        """Whether the template takes an instruction as sentence-transformers passes it."""
        return _changes_prompt(lambda text: self._render(SAMPLE, SAMPLE, has_parts=self._takes_parts, system_text=text))

    @cached_property
    def _shows_instruction_variable(self) -> bool:
        """Whether the template takes an instruction as vLLM passes it."""
        return _changes_prompt(lambda text: self._render(SAMPLE, SAMPLE, has_parts=self._takes_parts, variable=text))

    def _render(
        self, query: str, document: str, *, has_parts: bool, system_text: str = "", variable: str = ""
    ) -> TokenizedPrompt:
        system_text = system_text or self._readout.default_instruction
        text_by_role = {"system": system_text} if system_text else {}
        text_by_role |= {"query": query, "document": document}
        messages = [
            {"role": role, "content": [{"type": "text", "text": text}] if has_parts else text}
            for role, text in text_by_role.items()
        ]
        # These are the defaults of sentence-transformers, with which the model was trained.
        variables = {"add_generation_prompt": False, **self._readout.template_variables, "add_special": False}
        if variable:
            variables["instruction"] = variable
        try:
            with rendering_within(TextLimit(self._labels.engine.max_context, "query")):
                return TokenizedPrompt(tuple(self._labels.tokenizer.encode_chat(messages, **variables)))
        except ValueError as error:
            raise _TemplateError(error) from None
