"""Validates a generated answer or tool call against its schema or format, if its grammar cannot enforce all of it.

A violation fails the request. A text is validated before the delta that completes it is sent, because a client may run
a tool as soon as the stream says that the call is complete.
"""

from collections.abc import Sequence

from dspark.sampling.schema_validator import SchemaValidator
from dspark_spark.chat.messages import custom_input
from dspark_spark.chat.output_parser import OutputParser, OutputSpec
from dspark_spark.engine.api import Delta, SchemaCheck
from dspark_spark.monitoring.finish_reasons import FINISH_LENGTH, FINISH_STOP
from dspark_spark.requests.errors import bad_request, clip

SCHEMA_VIOLATION = "schema_violation"


class AnswerChecks:
    """The schemas to validate in one request: at most one for the answer, and those of the tools' arguments."""

    def __init__(self, validator: SchemaValidator, checks: Sequence[SchemaCheck], output_spec: OutputSpec) -> None:
        self.validator = validator
        self.output_spec = output_spec
        self.answer_check = next((check for check in checks if not check.is_of_arguments), None)
        self.by_schema_name: dict[str, list[SchemaCheck]] = {}
        for check in checks:
            self.by_schema_name.setdefault(check.name, []).append(check)
        validator.start_soon()


class ChoiceChecker:
    """Validates one choice as it streams. `earlier` is its output on another replica, if the stream was resumed."""

    def __init__(self, checks: AnswerChecks, earlier: Delta) -> None:
        self._checks = checks
        self._parser = OutputParser(checks.output_spec)
        self._content = [self._parser.read(earlier).content]
        self._checked_call_count = 0

    async def check(self, delta: Delta) -> None:
        """Validate the calls and the answer that `delta` completes. Raises ApiError 400."""
        self._content.append(self._parser.read(delta).content)
        calls = self._parser.calls.calls
        for call in calls[self._checked_call_count :]:
            if call.complete:
                self._checked_call_count += 1
                schema_name = self._checks.output_spec.tool(call.name).schema_path
                for check in self._checks.by_schema_name.get(schema_name, ()):
                    text = custom_input(call.arguments) if check.is_lark else call.arguments
                    await self._validate(check, f"the model's call of {call.name}", text, is_cut=False)
        if self._checks.answer_check and not calls and delta.finish_reason in (FINISH_STOP, FINISH_LENGTH):
            is_cut = delta.finish_reason == FINISH_LENGTH or delta.stop_reason is not None
            await self._validate(self._checks.answer_check, "the model's answer", "".join(self._content), is_cut=is_cut)

    async def _validate(self, check: SchemaCheck, subject: str, text: str, *, is_cut: bool) -> None:
        if violation := await self._checks.validator.find_violation(check, text, is_cut=is_cut):
            message = (
                f"{subject} does not fit {check.name or 'its schema'}: {clip(violation)}; "
                "ask again, describe the rule in the prompt, or simplify the schema"
            )
            # Not 5xx, which a router takes for a failure of the replica.
            raise bad_request(message, check.name or None, SCHEMA_VIOLATION)
