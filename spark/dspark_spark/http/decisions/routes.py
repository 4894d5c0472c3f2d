"""The routes that answer multiple-choice questions about an input with probabilities, instead of with text.

Each option has a one-token *label* such as "A", and `LabelReader` reads the labels' probabilities from one forward
pass. Each question is a prompt of its own. All prompts begin with the input, so they share it in the prefix cache.
"""

from collections.abc import Callable
from copy import replace

from msgspec import Struct
from starlette.requests import Request
from starlette.responses import Response

from dspark_spark.chat.conversation import Conversation
from dspark_spark.chat.media import MediaReader
from dspark_spark.http import refusals
from dspark_spark.http.body import ignored_headers, read_model
from dspark_spark.http.decisions import reply
from dspark_spark.http.decisions.questions import label_options, write_question
from dspark_spark.http.decisions.request import DecisionRequest, SystemOneRequest
from dspark_spark.http.image_intake import ImageIntake
from dspark_spark.http.labels import LabelledPrompt, LabelReader, LabelReadings
from dspark_spark.requests import preparation
from dspark_spark.requests.errors import ApiError, ContextOverflowError, json_response


class DecisionRoutes(Struct, frozen=True):
    """The decision routes of one language model."""

    labels: LabelReader
    images: ImageIntake

    async def decide(self, request: Request) -> Response:
        """Answer questions about an input with probabilities, in the form of OpenAI's Decisions API."""
        max_bytes = self.labels.settings.max_body_bytes
        fields = await read_model(request, DecisionRequest, max_bytes, refusals.DECISIONS, media=self.images.media)
        return await self._answer(request, fields, "input", reply.build_decision)

    async def system_one(self, request: Request) -> Response:
        """Answer questions about a state with probabilities, in the form of TypeSafe's System One API."""
        max_bytes = self.labels.settings.max_body_bytes
        fields = await read_model(request, SystemOneRequest, max_bytes, refusals.SYSTEM_ONE, media=self.images.media)
        return await self._answer(request, fields, "state", reply.build_system_one)

    async def _answer[Fields: (DecisionRequest, SystemOneRequest)](
        self,
        request: Request,
        fields: Fields,
        input_param: str,
        build_reply: Callable[[Fields, str, LabelReadings], object],
    ) -> Response:
        label_reader = self.labels
        model = label_reader.admit(fields)
        if label_reader.settings.readout.relevance_token_ids:  # a reranker's template would leave the question out
            message = f"decisions need a chat model, and {model!r} is a reranker; ask /v1/rerank"
            raise ApiError(404, message, code="unsupported_route")
        media = MediaReader(image_refusal=self.images.refusal, is_new=True)
        input_text = await preparation.run_if_large(fields.read_input, media)
        questions = await preparation.run_if_large(fields.read_questions, media)
        shared_input = Conversation(
            [{"role": "user", "content": input_text}],
            selection=None,
            param=input_param,
            ignored_fields=media.ignored_fields,
            image_parts=media.images,
        )
        max_context = label_reader.engine.max_context
        shared_input = await self.images.prepare(request, shared_input, fields.cache_salt, max_context)

        def build_prompt(index: int) -> LabelledPrompt:
            ids_by_label = label_options(label_reader.tokenizer, questions[index])
            text = write_question(shared_input.messages[0]["content"], questions[index], list(ids_by_label))
            conversation = replace(shared_input, messages=[{"role": "user", "content": text}])
            prompt = label_reader.render(conversation, begins_answer=True)
            if len(prompt.ids) >= max_context:
                raise ContextOverflowError(len(prompt.ids), max_context, input_param)
            return LabelledPrompt(prompt, list(ids_by_label.values()))

        text_lengths = [question.text_length for question in questions]
        readings = await label_reader.read(request, fields, text_lengths, build_prompt)
        body = {} if readings is None else await preparation.run_if_large(build_reply, fields, model, readings)
        return json_response(body, headers=await ignored_headers(fields, shared_input.ignored_fields))
