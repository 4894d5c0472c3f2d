"""What the makers of a model recommend for sampling: its `generation_config.json`, as vLLM reads it."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from dspark.errors import UserError
from dspark.models.config import read_json
from dspark.models.files import hub

AUTO: Final = "auto"
NOTHING: Final = "vllm"
FILE: Final = "generation_config.json"

EMBEDDED_SAMPLING: Final[Mapping[str, Any]] = {"temperature": 0.2, "top_p": 0.9, "max_new_tokens": 256}
"""For the embedded target, which is a GGUF and has no such file. A model of this size wanders off at temperature 1, and
may then never end."""


def generation_config(choice: str, target: str) -> Mapping[str, Any]:
    """The recommendations that `--generation-config` names: `auto` (the target's own), `vllm` (none), or a folder.

    Empty where a target comes without. Raises UserError for a folder without the file, and for one that is no JSON.
    """
    if choice == NOTHING:
        return {}
    if choice == AUTO and target == "embedded":
        return EMBEDDED_SAMPLING
    file = (hub.locate(target) if choice == AUTO else Path(choice).expanduser()) / FILE
    if file.is_file():
        return read_json(file)
    if choice == AUTO:
        return {}
    raise UserError(f"--generation-config {choice}: give 'auto', 'vllm', or a folder that has a {FILE}")
