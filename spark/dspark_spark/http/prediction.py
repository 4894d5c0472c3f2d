"""Supports OpenAI's Predicted Outputs: tokenizes the text that a client expects, for the engine's prompt lookup."""

from copy import replace

from dspark_spark.chat.messages import only_text
from dspark_spark.engine.api import GenerateRequest
from dspark_spark.requests.chat_fields import Prediction
from dspark_spark.requests.errors import CONTEXT_OVERFLOW_CODE, bad_request
from dspark_spark.requests.prompts import text_prompt
from dspark_spark.requests.text_limit import TextLimit
from dspark_spark.requests.tokenizer import ServingTokenizer

_PATH = "prediction.content"


def with_prediction(
    requests: list[GenerateRequest], prediction: Prediction, tokenizer: ServingTokenizer, max_context: int
) -> list[GenerateRequest]:
    """Attach the prediction to each request. Raises ApiError 400 if it is not text, or exceeds the context."""
    text = only_text(prediction.content, _PATH)
    ids = text_prompt(tokenizer, text, TextLimit(max_context, _PATH), add_special=False)
    if len(ids) > max_context:
        message = f"{_PATH}: {len(ids)} tokens are more than this model's context of {max_context}; shorten it"
        raise bad_request(message, _PATH, CONTEXT_OVERFLOW_CODE)
    return [replace(request, prediction=ids) for request in requests]
