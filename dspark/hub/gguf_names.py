"""Which of a repository's GGUF files a tag stands for. The rule is that of llama.cpp's `-hf`."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from pathlib import PurePosixPath

from dspark.models.files.weight_files import GGUF_PART, gguf_files

USUAL = ("Q4_K_M", "Q8_0")
"""The quantisations that are tried, in this order, when no tag is given."""
QUANTISATION = re.compile(r"(?i)(?<=[-.])(UD-)?([IT]?Q\d\w*|B?F\d+|[A-Z]{2}FP4\w*)$")
"""The quantisation at the end of a `short_name`."""
_NEVER_A_MODEL = "mmproj"
_BESIDE_A_MODEL = (_NEVER_A_MODEL, "imatrix", "mtp-", "dflash-", "eagle3-", "dspark-")
"""The words in the file names of image encoders, calibration data and drafters."""


def in_head_folder(name: str) -> bool:
    """Return whether a file is in `MTP/`, where Unsloth keeps heads and drafters whose names a tag would match too."""
    return PurePosixPath(name).parent.name.upper() == "MTP"


def models(names: Sequence[str], *, is_whole_list: bool = True) -> list[str]:
    """Return the GGUFs that are models, with a split one represented by its first part.

    `is_whole_list` says that `names` are all the repository's files. If each of them then looks like a drafter or
    calibration data, that word is just part of the model's name.
    """
    return _without(names, _BESIDE_A_MODEL) or (_without(names, [_NEVER_A_MODEL]) if is_whole_list else [])


def pick(names: Sequence[str], tag: str, *, is_whole_list: bool = True) -> str | None:
    """Return the GGUF that a tag stands for, or its first part.

    In addition to llama.cpp's rule, a whole name wins, and `_` may stand before the tag.
    """
    wanted = tag.removesuffix(".gguf").lower()
    offered = models(names, is_whole_list=is_whole_list)
    for name in names:
        if name.endswith(".gguf") and wanted in (short_name(name).lower(), PurePosixPath(name).stem.lower()):
            return gguf_files(name)[0]
    patterns = [rf"(^|[-./]){re.escape(one)}[.-]" for one in ([wanted] if tag else USUAL)]
    patterns.append(rf"(^|[-./_]){re.escape(wanted)}(-\d{{5}}-of-\d{{5}})?\.gguf$" if tag else "")
    return next((name for pattern in patterns for name in offered if re.search(pattern, name, re.IGNORECASE)), None)


def short_name(name: str) -> str:
    """The tag that names this file and no other quantisation."""
    return PurePosixPath(GGUF_PART.sub("", name)).stem


def _without(names: Sequence[str], words: Iterable[str]) -> list[str]:
    firsts = (name for name in names if name.endswith(".gguf") and gguf_files(name)[0] == name)
    outside = (name for name in firsts if not in_head_folder(name) and not PurePosixPath(name).name.startswith("."))
    return [name for name in outside if not any(word in PurePosixPath(name).name for word in words)]
