"""The text of each requirement in SPEC.md by its id, which reports show with every failure.

An installation has no SPEC.md, so the texts ship in `requirements.json`. `python -m tests.lab.standard --requirements`
prints that file, and a test checks that it matches SPEC.md.
"""

import json
from pathlib import Path
from typing import Final

REQUIREMENTS: Final[dict[str, str]] = json.loads(Path(__file__).with_suffix(".json").read_text("utf-8"))
