"""Renders sample answers with a chat template, and extracts the text that the model itself would have generated.

This is the first step in deriving a model's formats of tool calls and reasoning from its template. The samples consist
of words such as `Thought7q`, which occur nowhere else, so all text between those words is the model's markup. A
`Dialect` is the message shape that a template requires, such as tool arguments as an object or as JSON text.
"""

import json
import re
import time
from collections.abc import Mapping, Sequence
from copy import replace
from functools import cache, cached_property
from itertools import product, takewhile
from typing import Any

from dspark.models.text.chat_template import cpu_deadline
from dspark.models.text.control_text import any_of
from dspark_spark.chat.derivation.description import REASONING_KEYS, Dialect
from dspark_spark.chat.markers import TAG
from dspark_spark.chat.messages import REASONING_KEY, PlainMessage, plain_call
from dspark_spark.requests.tokenizer import ServingTokenizer, decode_with_special

QUESTION = "Question7q."
THOUGHT = "Thought7q."
CONTENT = "Content7q."
FUNCTIONS = ("first_function", "second_function")
CALL_IDS = ("callid7qa", "callid7qb", "callid7qc")
"""The ids of sample calls. They have nine characters, as Mistral's templates demand."""
VALUES: dict[str, Any] = {
    "arg_a": "Text7qa",
    "arg_b": "Text7qb",
    "arg_c": 7301,
    "arg_d": 7302.5,
    "arg_e": True,
    "arg_f": ["Text7qc"],
    "arg_g": {"inner": "Text7qd"},
    "arg_h": None,
}
"""A value of each type. The keys are in alphabetical order, since some templates sort them."""
STRING_ARGUMENTS = {key: VALUES[key] for key in ("arg_a", "arg_b")}
ON = {"enable_thinking": True, "thinking": True}
OFF = dict.fromkeys(ON, False)
_MAX_ANSWER_CHARS = 30_000
"""A longer text for a sample answer counts as a refusal. This bounds the time for comparing and parsing it."""

Call = tuple[str, dict[str, Any]]  # (function name, arguments)
SpelledToken = tuple[int, bytes]  # (token id, token bytes)
_JSON_TYPE_NAMES = {str: "string", int: "integer", float: "number", bool: "boolean", type(None): "null"}


def schema_of(value: object) -> dict[str, Any]:
    """Return the JSON schema of values like this one. Templates expect a description for every property."""
    if isinstance(value, dict):
        properties = {key: schema_of(item) | {"description": "A parameter."} for key, item in value.items()}
        return {"type": "object", "properties": properties, "required": []}
    if isinstance(value, list):
        return {"type": "array", "items": schema_of(value[0])}
    return {"type": _JSON_TYPE_NAMES[type(value)]}


def as_tools(names: Sequence[str], parameters: dict[str, Any]) -> list[dict[str, Any]]:
    functions = ({"name": name, "description": "A function.", "parameters": parameters} for name in names)
    return [{"type": "function", "function": function} for function in functions]


class TemplateSampleRenderer:
    """Renders samples with one template. Raises TimeoutError once this thread has used `max_cpu_seconds` on them.

    The limit is on CPU time, so that a busy machine derives the same format as an idle one. `defaults` are the server's
    template variables.
    """

    def __init__(self, tokenizer: ServingTokenizer, defaults: Mapping[str, Any], max_cpu_seconds: float) -> None:
        self.tokenizer = tokenizer
        self.dialect = Dialect()
        self.tools = as_tools(FUNCTIONS, schema_of(VALUES))
        self._defaults = defaults
        self._deadline = time.thread_time() + max_cpu_seconds
        self._cache: dict[str, tuple[int, ...]] = {}
        self._token_bytes = cache(lambda token: decode_with_special(tokenizer, (token,)))
        self.as_text = cache(lambda ids: decode_with_special(tokenizer, ids).decode("utf-8", "replace"))

    def render(self, answer: PlainMessage | None, **variables: Any) -> tuple[int, ...]:
        """Render the sample question with `answer`, or else with the generation prompt, and return the token ids.

        The result is empty if the template refuses the sample.
        """
        messages = [{"role": "user", "content": QUESTION}, *self.dialect.rewrite([answer] if answer else [])]
        variables = {**self._defaults, "tools": self.tools, **ON, **variables}
        key = json.dumps([messages, variables])
        if time.thread_time() > self._deadline:
            raise TimeoutError
        if key not in self._cache:
            deadline_token = cpu_deadline.set(self._deadline)
            try:
                ids = self.tokenizer.encode_chat(
                    messages, add_generation_prompt=answer is None, add_special=False, **variables
                )
            except TimeoutError:
                raise
            except Exception:  # a template may raise anything on an unusual sample, and the server must still start
                ids = []
            finally:
                cpu_deadline.reset(deadline_token)
            self._cache[key] = tuple(ids)
        return self._cache[key]

    def after_question(self, answer: PlainMessage | None = None, **variables: Any) -> str:
        """Return the rendered text that follows the sample question: `answer`, or else the generation prompt."""
        return self.as_text(self.render(answer, **variables)).partition(QUESTION)[2]

    @cached_property
    def header(self) -> str:
        """The markup between the question and any answer, such as `<|im_end|><|im_start|>assistant`."""
        prompt = self.after_question()
        answer = self.after_question(sample_answer(content=CONTENT))
        return prompt if answer.startswith(prompt) else self.common_prefix(prompt, answer)

    def turn(self, thought: str = "", content: str = "", calls: Sequence[Call] = ()) -> str:
        """Return the rendered answer between `header` and the end of the turn, or "" if the template refuses it."""
        return _text_of(self.turn_tokens(thought, content, calls))

    def turn_tokens(self, thought: str = "", content: str = "", calls: Sequence[Call] = ()) -> list[SpelledToken]:
        """Return the tokens of the text that `turn` returns. The first and the last token are trimmed to that text."""
        tokens, has_eos = self._tokens_until_eos(sample_answer(thought, content, calls))
        if has_eos:
            return tokens
        written = b"".join(piece for _, piece in tokens)
        return _first_tokens(tokens, len(written.removesuffix(self._end_without_eos.encode())))

    def _tokens_until_eos(self, answer: PlainMessage) -> tuple[list[SpelledToken], bool]:
        """Return the tokens between the header of `answer` and the next EOS token, and whether there is one."""
        ids = self.render(answer)
        _, question, text = self.as_text(ids).partition(QUESTION)
        if len(text) > _MAX_ANSWER_CHARS:
            return [], False
        header = self.header if text.startswith(self.header) else self.common_prefix(text, self.header)
        # The answer may lack one atom of the header, the marker that opens reasoning. More would be another header.
        if not question or len(self.atoms(self.header[len(header) :].strip())) > 1:
            return [], False
        tokens = self._last_tokens(ids, len(text[len(header) :].encode()))
        before_eos = list(takewhile(lambda token: token[0] not in self.tokenizer.eos_ids, tokens))
        return before_eos, len(before_eos) < len(tokens)

    def _last_tokens(self, ids: Sequence[int], byte_count: int) -> list[SpelledToken]:
        """Return the tokens of the last `byte_count` bytes. This avoids decoding the long list of tools before them."""
        tokens: list[SpelledToken] = []
        for token in reversed(ids):
            if byte_count <= 0:
                break
            piece = self._token_bytes(token)[-byte_count:]
            byte_count -= len(piece)
            tokens += [(token, piece)] if piece else []
        return tokens[::-1]

    @cached_property
    def _end_without_eos(self) -> str:
        """The end-of-turn markup of a template that writes none of the model's EOS tokens, or else "".

        It is the text that ends both a plain answer and tool calls. It is not part of the format, since the model may
        write an EOS token in its place.
        """
        tokens, has_eos = self._tokens_until_eos(sample_answer(content=CONTENT))
        if has_eos:
            return ""
        after_content = self.atoms(_text_of(tokens).partition(CONTENT)[2])
        calls = [(name, STRING_ARGUMENTS) for name in FUNCTIONS]
        tokens = (
            self._tokens_until_eos(sample_answer(calls=calls))[0]
            or self._tokens_until_eos(sample_answer(calls=calls[:1]))[0]
        )
        with_calls = _text_of(tokens)
        for index, atom in enumerate(after_content):
            end = "".join(after_content[index:])
            # A tag that also stands before or between calls closes only a part of the turn.
            if self.is_tag(atom) and with_calls.endswith(end) and with_calls.count(atom) == 1:
                return end
        return ""

    @cached_property
    def special(self) -> list[str]:
        """The special tokens that occur in answers."""
        ids = self.render(sample_answer(THOUGHT, CONTENT)) + self.render(sample_answer(calls=[(FUNCTIONS[0], VALUES)]))
        texts = self.tokenizer.special_texts
        return [texts[token] for token in set(ids) if token in texts and texts[token].strip()]

    def atoms(self, text: str) -> list[str]:
        """Split `text` into special tokens, tags, words and single characters, none of which a marker may cut."""
        return re.findall(rf'{any_of(self.special)}|{TAG.pattern}|</?[^\s<>"=]*|\w+|.', text, re.DOTALL)

    def is_tag(self, atom: str) -> bool:
        return atom in self.special or TAG.fullmatch(atom) is not None

    def common_prefix(self, *texts: str) -> str:
        """Return the longest run of atoms with which all `texts` begin."""
        columns = zip(*map(self.atoms, texts), strict=False)
        return "".join(column[0] for column in takewhile(lambda column: len(set(column)) == 1, columns))

    def find_dialect(self) -> None:
        """Set `dialect` to the simplest one with which the template renders calls and reasoning."""
        call = sample_answer(calls=[(FUNCTIONS[0], STRING_ARGUMENTS)])
        needs_reasoning = not self.render(sample_answer(content=CONTENT))
        best_dialect = self._find_shape_of_calls(Dialect(needs_reasoning=needs_reasoning))
        self.dialect = best_dialect
        text = self.after_question(call)
        best_dialect = replace(best_dialect, has_name_in_id=CALL_IDS[0] in text and FUNCTIONS[0] not in text)
        answers_with_thought = (sample_answer(THOUGHT, CONTENT), call | {REASONING_KEY: THOUGHT})
        for key in (best_dialect.reasoning_key, *REASONING_KEYS):
            self.dialect = replace(best_dialect, reasoning_key=key)
            if any(THOUGHT in self.after_question(answer) for answer in answers_with_thought):
                return
        self.dialect = best_dialect

    def _find_shape_of_calls(self, initial: Dialect) -> Dialect:
        """Return the simplest variant of `initial` with which the template renders a message that has only calls."""

        def render_call(dialect: Dialect) -> str:
            self.dialect = dialect
            text = self.after_question(sample_answer(calls=[(FUNCTIONS[0], STRING_ARGUMENTS)]))
            return text if STRING_ARGUMENTS["arg_b"] in text and repr(STRING_ARGUMENTS) not in text else ""

        for needs_filling, has_text_arguments in product((False, True), repeat=2):
            base = replace(initial, has_text_arguments=has_text_arguments)
            if needs_filling:
                variants = [replace(base, filled_key="content")]
                variants += [replace(base, filled_key=REASONING_KEY, reasoning_key=key) for key in REASONING_KEYS]
            else:
                variants = [base, replace(base, has_null_content=True)]
            # Some templates write an empty content as a part of its own, which the model would not.
            tag_counts = {variant: len(TAG.findall(text)) for variant in variants if (text := render_call(variant))}
            if tag_counts:
                self.dialect = min(tag_counts, key=tag_counts.__getitem__)
                # Other templates mistake empty arguments, `{}`, for missing ones.
                if self.render(sample_answer(calls=[(FUNCTIONS[0], {})])):
                    return self.dialect
        return initial


def _text_of(tokens: Sequence[SpelledToken]) -> str:
    return b"".join(piece for _, piece in tokens).decode("utf-8", "replace")


def _first_tokens(tokens: Sequence[SpelledToken], byte_count: int) -> list[SpelledToken]:
    """Return the tokens of the first `byte_count` bytes. The last token is trimmed to fit."""
    kept: list[SpelledToken] = []
    for token, piece in tokens:
        if byte_count > 0:
            kept.append((token, piece[:byte_count]))
        byte_count -= len(piece)
    return kept


def sample_answer(thought: str = "", content: str = "", calls: Sequence[Call] = ()) -> PlainMessage:
    answer: PlainMessage = {"role": "assistant", "content": content}
    if thought:
        answer[REASONING_KEY] = thought
    if calls:
        answer["tool_calls"] = [plain_call(call_id, *call) for call_id, call in zip(CALL_IDS, calls, strict=False)]
    return answer
