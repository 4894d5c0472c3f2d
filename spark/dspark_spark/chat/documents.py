"""Gets a request's `documents` to the model: through the chat template if that shows them, and else in a message."""

from collections.abc import Mapping, Sequence
from typing import Any

from dspark_spark.chat.message_order import SAMPLE_FUNCTION
from dspark_spark.chat.messages import PlainMessage
from dspark_spark.chat.tools.selection import ToolDefinition
from dspark_spark.chat.tools.template_adapter import TemplateAdapter, render_or_empty
from dspark_spark.requests.field_types import as_text
from dspark_spark.requests.tokenizer import ServingTokenizer

Document = Mapping[str, Any]


def template_shows_documents(
    tokenizer: ServingTokenizer,
    adapter: TemplateAdapter,
    documents: Sequence[Document],
    messages: Sequence[PlainMessage],
    has_tools: bool,
    variables: Mapping[str, Any],
) -> bool:
    """Return whether the template writes every field of these documents, in a conversation that begins like this one.

    A template may read only certain keys, or omit the documents if there are tools or a system message. Rendering two
    short samples with all of the documents' keys reveals that, whatever the documents' number and size.
    """
    keys = list(dict.fromkeys(key for document in documents for key in document))
    samples = [{key: f"sample{number}key{index}text" for index, key in enumerate(keys)} for number in range(2)]
    roles = ["system", "user"] if messages[0]["role"] == "system" else ["user"]
    sample_messages = [{"role": role, "content": "hello"} for role in roles]
    adapted_messages, tool_variables = adapter.for_template(
        sample_messages, [ToolDefinition(SAMPLE_FUNCTION)] if has_tools else []
    )
    prompt = render_or_empty(tokenizer, *adapted_messages, **{**tool_variables, **variables, "documents": samples})
    return all(label in prompt for sample in samples for label in sample.values())


def write_documents(messages: Sequence[PlainMessage], documents: Sequence[Document]) -> list[PlainMessage]:
    """Return the messages with the documents before the text of the user's newest message.

    Retrieved text is not the operator's, so it stays out of the system message.
    """
    paragraphs = [
        "\n".join([f"Document {number}", *(f"{key}: {as_text(value) or ''}" for key, value in document.items())])
        for number, document in enumerate(documents, 1)
    ]
    rewritten = list(messages)
    user_indices = [index for index, message in enumerate(rewritten) if message["role"] == "user"]
    if user_indices:
        question = rewritten[user_indices[-1]]
        rewritten[user_indices[-1]] = question | {"content": "\n\n".join([*paragraphs, question["content"]])}
    else:
        system_count = next(
            (index for index, message in enumerate(rewritten) if message["role"] != "system"), len(rewritten)
        )
        rewritten.insert(system_count, {"role": "user", "content": "\n\n".join(paragraphs)})
    return rewritten
