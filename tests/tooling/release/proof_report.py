"""Stores the report of `dspark prove --report` as JSON.

python -m tests.tooling.release.proof_report losslessness.md
"""

import json
import re
import sys
from pathlib import Path

PROOF_DATA = Path(__file__).resolve().parents[3] / "tests/reports/losslessness.json"


def split_cells(line: str) -> list[str]:
    return [cell.strip() for cell in re.split(r"(?<!\\)\|", line)[1:-1]]


def parse_report(markdown: str) -> dict[str, list[str | dict[str, str]]]:
    """Return the paragraphs and the rows of each section, by its heading. A row maps its columns' names to cells."""
    sections: dict[str, list[str | dict[str, str]]] = {}
    for section in re.split(r"^#+ ", markdown, flags=re.MULTILINE)[1:]:
        heading, *blocks = section.strip().split("\n\n")
        entries = sections.setdefault(heading, [])
        for block in blocks:
            if block.startswith("|"):
                columns, _, *rows = map(split_cells, block.splitlines())
                entries += [dict(zip(columns, row, strict=True)) for row in rows]
            else:
                entries.append(block)
    return sections


if __name__ == "__main__":
    report = parse_report(Path(sys.argv[1]).read_text("utf-8"))
    PROOF_DATA.write_text(json.dumps(report, indent=2) + "\n", "utf-8")
