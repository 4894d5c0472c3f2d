"""`python -m tests.lab.standard`: exit code 1 when SPEC.md is out of date; `--write` brings it up to date.

`--requirements` prints `conformance/requirements.json` instead. It writes no other file.
"""

import json
import sys
from collections.abc import Sequence
from pathlib import Path

from tests.lab.standard.document import SPECIFICATION, requirements, written


def main(arguments: Sequence[str], path: Path = SPECIFICATION) -> int:
    """Compare ``path`` with what it should be, or write it."""
    old = path.read_text("utf-8")
    if "--requirements" in arguments:
        print(json.dumps({rule.anchor: rule.sentence for rule in requirements(old)}, indent=1))
        return 0
    new = written(old)
    if "--write" in arguments:
        path.write_text(new, "utf-8")
        return 0
    if old != new:
        print(f"{path}: out of date: python -m tests.lab.standard --write", file=sys.stderr)
    return int(old != new)


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
