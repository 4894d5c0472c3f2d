"""Reads a file of requests, for `dspark train --prompts` and `dspark bench spec --requests`.

A record is either a logged request, which is answered once and as the server would, or a data set's conversation, of
which the target answers every turn. A bad record is skipped, and reported with its line.

Which requests are held out depends on the file's content alone. A benchmark can therefore measure any drafter that was
trained on the file, with whatever options, on requests that it has not seen.
"""

import json
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from dspark.errors import UserError
from dspark.training.api_requests import ApiRequest, find_request
from dspark.training.conversations import CONVERSATION_FIELDS, ConversationPrompt, plain_line_ends, read_conversation
from dspark.training.json_records import BAD_BYTE, BrokenRecord, describe_error, read_records, read_valid_records
from dspark.training.request_split import QuestionDigests, choose_held_out
from dspark_proto.transports.text_file import TextFileError, decode
from dspark_spark.requests.errors import ApiError

MAX_NAMED_LINES = 10
UNREADABLE = "unreadable"
WITHOUT_TEXT = "without a user's text"
REPEATED = "repeated"
READ_AS_TEXT = "read as plain conversations, because the server refuses them as requests"
CUT_AT_TOOL = "cut at a tool message"

_JSON_SUFFIXES = (".json", ".jsonl", ".ndjson")
_UNSUPPORTED_SUFFIXES = (".csv", ".tsv", ".xlsx", ".parquet", ".arrow", ".gz", ".zst", ".zip")
_JSON_START = re.compile(r'\s*(\{\s*"|\[\s*[{\["])')
_RECORD_FIELD = re.compile(rf'"({"|".join((*CONVERSATION_FIELDS, "input", "role", "from"))})"\s*:')
_ESCAPED_BYTE = re.compile("[\udc80-\udcff]")

Entry = ConversationPrompt | ApiRequest


@dataclass
class RequestFileFindings:
    """What was left out of a file or changed: `counts` by reason, and `problems` with their lines.

    `warnings` are about the file as a whole.
    """

    counts: Counter[str] = field(default_factory=Counter)
    problems: list[tuple[int, str]] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)

    def add(self, reason: str, line: int, problem: object) -> None:
        """Count a record under `reason`, and note its line with the specific `problem`."""
        self.counts[reason] += 1
        self.problems.append((line, str(problem)))

    def describe_counts(self) -> str:
        """Return the counts as clauses to append to a sentence, such as "; 3 repeated"."""
        return "".join(f"; {count:,} {reason}" for reason, count in self.counts.items())

    def describe_problems(self) -> list[str]:
        """Return a line for each of the first problems, a line that counts the rest, and the warnings."""
        ordered = sorted(self.problems)
        lines = [f"line {line}: {problem}" for line, problem in ordered[:MAX_NAMED_LINES]]
        if rest := ordered[MAX_NAMED_LINES:]:
            lines.append(f"and {len(rest):,} more, from line {rest[0][0]} to line {rest[-1][0]}")
        return [*lines, *self.warnings]


@dataclass(frozen=True, slots=True)
class RequestFile:
    """The distinct entries of a file. They are in a random order, split into `held_out` and `others` for training."""

    held_out: list[Entry]
    others: list[Entry]
    record_count: int
    findings: RequestFileFindings


@dataclass(frozen=True, slots=True)
class _ParsedEntries:
    """The distinct entries of some records, each with its question, in the order of their digests."""

    entries: list[tuple[Entry, QuestionDigests]]
    record_count: int
    findings: RequestFileFindings


def first_request(entry: Entry) -> ApiRequest:
    """Return the logged request itself, or the request for a conversation's first turn."""
    return entry if isinstance(entry, ApiRequest) else ApiRequest.of_messages(entry.opening(), entry.line)


def question_of(entry: Entry) -> QuestionDigests:
    """Return the digests of what an entry asks, by which the held-out split groups it."""
    if isinstance(entry, ConversationPrompt):
        return QuestionDigests.of_texts(entry.system, entry.turns)
    _, conversation = entry.parse()
    return QuestionDigests.of_messages(conversation.messages)


def distinct_first_requests(entries: Iterable[Entry]) -> list[ApiRequest]:
    """Return the entries' first requests. Of requests with the same text, keep the first, whatever their options."""
    requests: dict[QuestionDigests, ApiRequest] = {}
    for entry in entries:
        messages = entry.opening() if isinstance(entry, ConversationPrompt) else entry.parse()[1].messages
        requests.setdefault(QuestionDigests.of_messages(messages), first_request(entry))
    return list(requests.values())


def read_request_file(path: Path, option: str) -> RequestFile:
    """Read the file that `option` names. Raises UserError if it cannot be read at all."""
    text, encoding_error = _read_text(path, option)
    try:
        parsed = _read_entries(read_records(text)) if _is_json(path, text) else _read_log(text)
    except json.JSONDecodeError as error:
        raise _refusal(path, option, error) from None
    if encoding_error and not (parsed and parsed.entries):
        raise encoding_error
    parsed = parsed or _read_plain_text(text)
    held_indices, warning = choose_held_out([question for _, question in parsed.entries])
    if warning:
        parsed.findings.warnings.append(warning)
    return RequestFile(
        held_out=[entry for index, (entry, _) in enumerate(parsed.entries) if index in held_indices],
        others=[entry for index, (entry, _) in enumerate(parsed.entries) if index not in held_indices],
        record_count=parsed.record_count,
        findings=parsed.findings,
    )


def read_records_as_in_0_8(path: Path, option: str) -> Iterator[tuple[int, Any]]:
    """Yield the line and the value of each record, as releases up to 0.8.0 found them. Raises UserError at any flaw."""
    text, encoding_error = _read_text(path, option)
    if encoding_error:
        raise encoding_error
    try:
        yield from read_valid_records(text) if _is_json(path, text) else _split_lines(text)
    except json.JSONDecodeError as error:
        raise _refusal(path, option, error) from None


def _read_text(path: Path, option: str) -> tuple[str, UserError | None]:
    """Return the file's text. If it is not all UTF-8, the text has BAD_BYTE there, and comes with that error."""
    if path.suffix.lower() in _UNSUPPORTED_SUFFIXES:
        raise UserError(f"{option} {path}: {path.suffix} is not read: save it as lines of text, JSON or JSON Lines")
    try:
        raw = path.read_bytes()
    except OSError as error:
        raise UserError(f"{option} {path}: {error.strerror}") from None
    try:
        return plain_line_ends(decode(raw, path)), None
    except TextFileError as error:
        text = _ESCAPED_BYTE.sub(BAD_BYTE, raw.decode(errors="surrogateescape")).replace("\ufeff", "")
        return plain_line_ends(text), UserError(f"{option} {error}")


def _is_json(path: Path, text: str) -> bool:
    return path.suffix.lower() in _JSON_SUFFIXES or _JSON_START.match(text) is not None


def _refusal(path: Path, option: str, error: json.JSONDecodeError) -> UserError:
    return UserError(f"{option} {path}: line {error.lineno}: {describe_error(error)}")


def _split_lines(text: str) -> Iterator[tuple[int, str]]:
    return ((number, line) for number, line in enumerate(text.split("\n"), 1) if line.strip())


def _read_log(text: str) -> _ParsedEntries | None:
    """Read JSON Lines that begin with something else, such as a banner. Return None if most lines are no records."""
    if not _RECORD_FIELD.search(text):
        return None
    try:
        parsed = _read_entries(read_records(text))
    except json.JSONDecodeError:
        return None
    unreadable_count = parsed.findings.counts[UNREADABLE]
    return parsed if len(parsed.entries) >= 2 and unreadable_count <= parsed.record_count / 2 else None


def _read_plain_text(text: str) -> _ParsedEntries:
    parsed = _read_entries(_split_lines(text))
    if record_lines := [number for number, line in _split_lines(text) if _RECORD_FIELD.search(line)]:
        parsed.findings.warnings.append(
            f"each line is read as a user's text, though {len(record_lines):,} seem to hold JSON records "
            f"(first in line {record_lines[0]}): to read those, save each alone on a line of a .jsonl file"
        )
    return parsed


def _read_entries(records: Iterable[tuple[int, Any]]) -> _ParsedEntries:
    findings = RequestFileFindings()
    entries: dict[tuple[bytes, tuple[str, ...]], tuple[Entry, QuestionDigests]] = {}
    record_count = 0
    for line, record in records:
        record_count += 1
        if (entry_and_question := _read_entry(record, line, findings)) is None:
            continue
        entry, _ = entry_and_question
        key = (first_request(entry).question_digest(), entry.turns[1:] if isinstance(entry, ConversationPrompt) else ())
        if key in entries:
            findings.counts[REPEATED] += 1
        else:
            entries[key] = entry_and_question
    # The order of the digests is random, and the same in every run.
    return _ParsedEntries([entries[key] for key in sorted(entries)], record_count, findings)


def _read_entry(record: Any, line: int, findings: RequestFileFindings) -> tuple[Entry, QuestionDigests] | None:
    if isinstance(record, BrokenRecord):
        findings.add(UNREADABLE, line, record.problem)
        return None
    refusal = None
    try:
        if (request := find_request(record, line)) is not None:
            return request, question_of(request)
    except (ApiError, ValueError, RecursionError) as error:
        refusal = error
    try:
        prompt = read_conversation(record, line)
    except (ValueError, RecursionError) as error:
        findings.add(UNREADABLE, line, refusal or error)
        return None
    if not prompt.turns:
        findings.add(WITHOUT_TEXT, line, refusal or "the user says nothing")
        return None
    if refusal:
        findings.add(READ_AS_TEXT, line, refusal)
    if prompt.is_cut:
        findings.counts[CUT_AT_TOOL] += 1
    return prompt, question_of(prompt)
