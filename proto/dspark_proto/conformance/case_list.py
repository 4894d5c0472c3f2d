"""Maintains `cases.txt`, the checked-in list which guarantees that a published case id keeps its meaning.

The file has a line for each case: id, role, level, requirement and title. `python -m
dspark_proto.conformance.case_list` adds the new cases. It fails if a listed case was removed or has changed. To make
such a change on purpose, edit the line by hand.
"""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

from .catalogue import all_cases
from .record import Case

LIST_FILE: Final = Path(__file__).with_name("cases.txt")


def _format_line(case: Case) -> str:
    return f"{case.id}  {case.role.value:<8}  {case.level.value:<6}  {case.anchor:<10}  {case.title}"


def as_text(cases: Iterable[Case]) -> str:
    """Return the contents of a case list with these cases."""
    return "".join(f"{_format_line(case)}\n" for case in cases)


def parse_case_list(text: str) -> dict[str, str]:
    """Parse a case list, and return its lines by case id."""
    return {line.split(" ", 1)[0]: line for line in text.splitlines()}


def find_changed_ids(listed_lines: Mapping[str, str], cases: Iterable[Case]) -> list[str]:
    """Return the listed ids whose case was removed or has changed."""
    current_lines = {case.id: _format_line(case) for case in cases}
    return [case_id for case_id, line in listed_lines.items() if current_lines.get(case_id) != line]


def update(path: Path = LIST_FILE, cases: Iterable[Case] | None = None) -> None:
    """Add new cases to the file. Raises ``ValueError``, and writes nothing, when a listed one is gone or changed."""
    chosen = all_cases() if cases is None else tuple(cases)
    changed_ids = find_changed_ids(parse_case_list(path.read_text("utf-8")) if path.exists() else {}, chosen)
    if changed_ids:
        raise ValueError(f"{path.name}: ids that are listed vanished or changed: {' '.join(changed_ids)}")
    path.write_text(as_text(chosen), "utf-8")


if __name__ == "__main__":
    update()
