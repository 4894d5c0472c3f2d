"""The requirements of SPEC.md, anchor -> sentence, which reports show with every failure.

An installation has no SPEC.md, so they ship as data. `python -m tests.lab.standard --requirements` prints
`requirements.json`, and a test holds that file to SPEC.md.
"""

import json
from pathlib import Path
from typing import Final

REQUIREMENTS: Final[dict[str, str]] = json.loads(Path(__file__).with_suffix(".json").read_text("utf-8"))
