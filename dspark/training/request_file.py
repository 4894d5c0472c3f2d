"""Reads a file of requests, for `dspark train --prompts` and `dspark bench spec --requests`.

A record is either a logged request, which is answered once and as the server would, or a data set's conversation, of
which the target answers every turn. A bad record costs only itself, and is reported by its line.

Which requests are held out depends on the file's content alone. A benchmark can therefore measure any drafter that was
trained on the file, with whatever options, on requests that it has not seen.
"""

from __future__ import annotations

import json
import math
import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeAlias

from dspark.errors import UserError
from dspark.training.api_requests import ApiRequest, find_request
from dspark.training.conversations import Prompt, plain_line_ends, read_conversation
from dspark.training.json_records import read_records
from dspark.training.scripts import HOLD_BELOW, HOLD_EVERY
from dspark_proto.transports.text_file import TextFileError, decode
from dspark_spark.requests.errors import ApiError

MAX_NAMED_LINES = 10
UNREADABLE = "unreadable"
WITHOUT_TEXT = "without a user's text"
REPEATED = "repeated"
READ_AS_TEXT = "read as plain conversations, because the server refuses them as requests"
CUT_AT_TOOL = "cut at a tool message"

_JSON_FILES = (".json", ".jsonl", ".ndjson")
_OTHER_FILES = (".csv", ".tsv", ".xlsx", ".parquet", ".arrow", ".gz", ".zst", ".zip")
_JSON_START = re.compile(r'\s*(\{\s*"|\[\s*[{\["])')

Entry: TypeAlias = Prompt | ApiRequest


@dataclass
class Findings:
    """What was left out of a file or changed: `counts` by reason, and `problems` with their lines."""

    counts: Counter[str] = field(default_factory=Counter)
    problems: list[tuple[int, str]] = field(default_factory=list)

    def add(self, reason: str, line: int, problem: object) -> None:
        self.counts[reason] += 1
        self.problems.append((line, str(problem)))

    def describe_counts(self) -> str:
        return "".join(f"; {count:,} {reason}" for reason, count in self.counts.items())

    def describe_problems(self) -> list[str]:
        """Return a line for each of the first problems, and one that counts the rest."""
        ordered = sorted(self.problems)
        lines = [f"line {line}: {problem}" for line, problem in ordered[:MAX_NAMED_LINES]]
        if rest := ordered[MAX_NAMED_LINES:]:
            lines.append(f"and {len(rest):,} more, from line {rest[0][0]} to line {rest[-1][0]}")
        return lines


@dataclass(frozen=True, slots=True)
class RequestFile:
    """The distinct entries of a file. No entry of `others` begins with the same request as one of `held_out`."""

    held_out: list[Entry]
    others: list[Entry]
    record_count: int
    findings: Findings


def first_request(entry: Entry) -> ApiRequest:
    return entry if isinstance(entry, ApiRequest) else ApiRequest.of_messages(entry.opening(), entry.line)


def read_request_file(path: Path, option: str) -> RequestFile:
    """Read the file that `option` names. Raises UserError if it cannot be read at all."""
    findings = Findings()
    entries: dict[tuple[bytes, tuple[str, ...]], Entry] = {}
    record_count = 0
    for line, record in read_file_records(path, option):
        record_count += 1
        if (entry := _read_entry(record, line, findings)) is None:
            continue
        key = (first_request(entry).question_digest(), entry.turns[1:] if isinstance(entry, Prompt) else ())
        if key in entries:
            findings.counts[REPEATED] += 1
        else:
            entries[key] = entry
    # The order of the digests is random, and the same in every run.
    ordered = sorted(entries)
    questions = list(dict.fromkeys(question for question, _ in ordered))
    held_questions = set(questions[: math.ceil(min(len(questions), HOLD_BELOW) / HOLD_EVERY)])
    return RequestFile(
        held_out=[entries[key] for key in ordered if key[0] in held_questions],
        others=[entries[key] for key in ordered if key[0] not in held_questions],
        record_count=record_count,
        findings=findings,
    )


def read_file_records(path: Path, option: str) -> Iterator[tuple[int, Any]]:
    """Yield the line and the value of each record, as `read_records` does. A line of plain text is a string."""
    if path.suffix.lower() in _OTHER_FILES:
        raise UserError(f"{option} {path}: {path.suffix} is not read: save it as lines of text, JSON or JSON Lines")
    try:
        text = plain_line_ends(decode(path.read_bytes(), path))
    except OSError as error:
        raise UserError(f"{option} {path}: {error.strerror}") from None
    except TextFileError as error:
        raise UserError(f"{option} {error}") from None
    if path.suffix.lower() not in _JSON_FILES and not _JSON_START.match(text):
        yield from ((number, line) for number, line in enumerate(text.split("\n"), 1) if line.strip())
        return
    try:
        yield from read_records(text)
    except json.JSONDecodeError as error:
        raise UserError(f"{option} {path}: line {error.lineno}: no valid JSON: {error.msg}") from None


def _read_entry(record: Any, line: int, findings: Findings) -> Entry | None:
    if isinstance(record, json.JSONDecodeError):
        findings.add(UNREADABLE, line, f"no valid JSON: {record.msg}")
        return None
    refusal = None
    try:
        if (request := find_request(record, line)) is not None:
            request.parse()
            return request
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
    return prompt
