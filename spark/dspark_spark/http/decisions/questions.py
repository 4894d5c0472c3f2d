"""Writes the prompts of the decision routes (OpenAI's /v1/decisions and TypeSafe's /v1/systemone).

A decision request asks multiple-choice questions about an input, and gets probabilities instead of text. Each option
gets a *label* that is a single token, such as "A" or "Yes". The probability of that token, as the first of the model's
answer, is the option's probability. Both APIs' questions are converted to `ParsedQuestion`.
"""

import functools
import itertools
import string
from collections.abc import Mapping, Sequence
from enum import Enum, auto

from msgspec import Struct

from dspark_spark.requests.errors import bad_request
from dspark_spark.requests.prompts import Ids
from dspark_spark.requests.tokenizer import ServingTokenizer

MAX_QUESTIONS = 400
MAX_OPTIONS = 255
"""Both limits are OpenAI's."""

_LETTERS = tuple(string.ascii_uppercase)
_LETTER_PAIRS = tuple(map("".join, itertools.product(_LETTERS, repeat=2)))
_YES_AND_NO = ("Yes", "No")


class QuestionType(Enum):
    PREDICATE = auto()
    """Whether something holds. Its two options are the descriptions of true and of false, which may be empty."""
    CHOICE = auto()
    SCORE = auto()
    """A level on a scale. Its options go from the lowest to the highest."""


class ParsedQuestion(Struct, frozen=True):
    """A question with the text of each option. `path` locates it in the request."""

    type: QuestionType
    path: str
    instructions: str
    options: Sequence[str]

    @property
    def text_length(self) -> int:
        return len(self.instructions) + sum(map(len, self.options))


def describe_option(name: str, description: str | None) -> str:
    return f"{name}: {description}" if description else name


def label_options(tokenizer: ServingTokenizer, question: ParsedQuestion) -> dict[str, Ids]:
    """Return the label of each option, with the tokens that spell it. Raises ApiError 400 if labels run out."""
    ids_by_label = _find_label_ids(tokenizer)
    if question.type is QuestionType.PREDICATE and all(word in ids_by_label for word in _YES_AND_NO):
        return {word: ids_by_label[word] for word in _YES_AND_NO}
    labels = [label for label in (*_LETTERS, *_LETTER_PAIRS) if label in ids_by_label]
    if len(labels) < len(question.options):
        message = f"{question.path}: give at most {len(labels)} options, since this model has tokens for no more labels"
        raise bad_request(message, question.path)
    return {label: ids_by_label[label] for label in labels[: len(question.options)]}


def write_question(input_text: str, question: ParsedQuestion, labels: Sequence[str]) -> str:
    """Return the user's message. It begins with the input, so that all questions share that part of their prompts."""
    options = question.options
    if tuple(labels) == _YES_AND_NO:
        lines = [f"{label} means: {text}" for label, text in zip(labels, options, strict=True) if text]
        lines.append("Answer with only Yes or No.")
    else:
        if question.type is QuestionType.PREDICATE:
            options = [describe_option(word, text) for word, text in zip(_YES_AND_NO, options, strict=True)]
        lines = [f"{label}. {text}" for label, text in zip(labels, options, strict=True)]
        kind = "level" if question.type is QuestionType.SCORE else "option"
        lines.append(f"Answer with only the letter of the {kind} that fits best.")
    return "\n".join(["<input>", input_text, "</input>", "", f"Question: {question.instructions}", *lines])


@functools.lru_cache(maxsize=4)
def _find_label_ids(tokenizer: ServingTokenizer) -> Mapping[str, Ids]:
    """Return the labels that are single tokens, each with the ids of its variants.

    The variants are with and without a leading space, and for a word also in lower case. A pair of letters counts only
    with a leading space, which is how it follows "Answer:".
    """
    label_by_text = {f" {pair}": pair for pair in _LETTER_PAIRS}
    for space in ("", " "):
        label_by_text |= {space + letter: letter for letter in _LETTERS}
        label_by_text |= {space + text: word for word in _YES_AND_NO for text in (word, word.lower())}
    label_by_piece = {text.encode(): label for text, label in label_by_text.items()}
    ids_by_label: dict[str, Ids] = {}
    for token in range(tokenizer.vocab_size):
        if label := label_by_piece.get(tokenizer.decode_bytes((token,))):
            ids_by_label[label] = (*ids_by_label.get(label, ()), token)
    return ids_by_label
