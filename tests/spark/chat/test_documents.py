"""A request's `documents` reach the model, whatever its chat template makes of them."""

import pytest

from dspark_spark.chat.conversation import chat_conversation
from dspark_spark.chat.format_detection import detect_chat_format
from dspark_spark.requests.schema import ChatRequest
from dspark_spark.requests.tokenizer import decode_with_special
from tests.spark.chat.families import tokenizer_of

TURNS = "{% for message in messages %}({{ message.role }}){{ message.content }}{% endfor %}"
SHOWS_TEXTS = "{% for document in documents or [] %}[{{ document.text }}]{% endfor %}" + TURNS
QUESTION = {"role": "user", "content": "Who?"}
TEXTS = [{"text": "Ann."}, {"text": "Bob."}]


@pytest.mark.parametrize(
    ("template", "documents", "messages", "prompt"),
    [
        (SHOWS_TEXTS, TEXTS, [QUESTION], "[Ann.][Bob.](user)Who?"),
        (TURNS, TEXTS, [QUESTION], "(user)Document 1\ntext: Ann.\n\nDocument 2\ntext: Bob.\n\nWho?"),
        (SHOWS_TEXTS, [{"year": 7, "text": "Ann."}], [QUESTION], "(user)Document 1\nyear: 7\ntext: Ann.\n\nWho?"),
        (TURNS, TEXTS[:1], [{"role": "system", "content": "Sum up."}], "(system)Sum up.(user)Document 1\ntext: Ann."),
    ],
    ids=["by the template", "in the question", "a key that the template drops", "without a question"],
)
def test_every_field_of_a_document_is_in_the_prompt(template, documents, messages, prompt):
    tokenizer = tokenizer_of(template)
    adapter = detect_chat_format(tokenizer, None, "{}", -1).adapter
    fields = ChatRequest.model_validate({"messages": messages, "documents": documents})
    ids = chat_conversation(fields, fields.messages).prompt(tokenizer, adapter, 999)
    assert decode_with_special(tokenizer, ids).decode() == prompt
