"""Decides which of a repository's GGUF files a tag selects, by the rule of llama.cpp's `-hf`.

In `ORG/NAME:Q4_K_M`, the *tag* is `Q4_K_M`. It never selects an image encoder (`mmproj`), calibration data (`imatrix`)
or a drafter (`mtp-`, `dflash-`, `eagle3-`, `dspark-`), which are known by these words in their names. Unlike in
llama.cpp, it also skips the folder `MTP/`. A file with `DFlash2-` or a similar word in its name is taken only if no
other file fits. A large GGUF is split into *parts*, such as `-00001-of-00003.gguf`.
"""

import re
from collections.abc import Iterable, Sequence
from pathlib import PurePosixPath

from dspark.models.config import ModelConfigError
from dspark.models.files.weight_files import GGUF_PART, gguf_files

USUAL = ("Q4_K_M", "Q8_0")
"""The quantisations that are tried, in this order, when no tag is given."""
QUANTISATION = re.compile(r"(?i)(?<=[-.])(UD-)?(P?[IT]?Q\d\w*|B?F\d+|[A-Z]{2}FP4\w*)$")
"""The quantisation at the end of a `short_name`."""
_NEVER_A_MODEL = "mmproj"
_NON_MODEL_WORDS = (_NEVER_A_MODEL, "imatrix", "mtp-", "dflash-", "eagle3-", "dspark-")
"""The words in the file names of image encoders, calibration data and drafters."""
_PROBABLY_NO_MODEL = re.compile(r"(?i)mmproj|(dflash\d*|eagle3)-")
_NOT_FOR_LLAMA_CPP = re.compile(r"(?i)[-.]PT?Q\d")
"""The quantisation types PQ* and PTQ*, which llama.cpp cannot load."""
_TERNARY_PACKINGS = ("Q2_G64", "Q2_0_G64", "Q2_0", "PQ2_0", "PTQ1_0")
"""The formats of ternary weights, which are equal once loaded. Formats that llama.cpp runs on a GPU come first."""
_FLOAT_TYPES = frozenset({"F16", "BF16", "F32"})


def is_last_resort(name: str) -> bool:
    """Return whether a file should be chosen last, since it is probably no model or llama.cpp cannot load it."""
    return any(pattern.search(PurePosixPath(name).name) for pattern in (_PROBABLY_NO_MODEL, _NOT_FOR_LLAMA_CPP))


def in_head_folder(name: str) -> bool:
    """Return whether a file is in `MTP/`, where Unsloth keeps MTP heads and drafters that a tag would match too."""
    return PurePosixPath(name).parent.name.upper() == "MTP"


def list_models(names: Sequence[str], *, is_whole_list: bool = True) -> list[str]:
    """Return the GGUFs that are models, with a split GGUF represented by its first part.

    `is_whole_list` says that `names` are all the repository's files. If every one of them then has a word such as
    `mtp-`, that word is taken to be part of the model's name.
    """
    return _ggufs_without_words(names, _NON_MODEL_WORDS) or (
        _ggufs_without_words(names, [_NEVER_A_MODEL]) if is_whole_list else []
    )


def pick(names: Sequence[str], tag: str, *, is_whole_list: bool = True) -> str | None:
    """Return the GGUF that a tag selects, or its first part. Raise ModelConfigError if several files have that name.

    Beyond llama.cpp's rule, an exact file name wins, a tag may begin with a folder, and `_` may precede the tag.
    """
    if exact_matches := find_by_name(names, tag):
        if len(exact_matches) > 1:
            raise ModelConfigError(f"several files have the name {tag}: give the tag {' or '.join(exact_matches)}")
        return exact_matches[0]
    model_names = list_models(names, is_whole_list=is_whole_list)
    if not is_quantisation(tag) and any(name.startswith(f"{tag}/") for name in model_names):
        tag += "/"
    folder, slash, tag = tag.rpartition("/")
    model_names = [name for name in model_names if name.startswith(folder + slash)]
    if not tag and (ternary := _pick_ternary(model_names)):
        return ternary
    preferred_names = [name for name in model_names if not is_last_resort(name)]
    return _find_by_word(preferred_names, tag) or _find_by_word(model_names, tag)


def _pick_ternary(model_names: Sequence[str]) -> str | None:
    """Return the best file of a ternary model, preferring one with an MTP head. Return None for any other model.

    A model counts as ternary if it has no other quantisation. Its float files then hold the same weights.
    """
    candidates = []
    for name in model_names:
        words = set(re.split(r"[-.]", short_name(name).upper()))
        if _PROBABLY_NO_MODEL.search(short_name(name)):
            continue
        if packings := words.intersection(_TERNARY_PACKINGS):
            lacks_head = "MTP" not in words
            candidates.append((lacks_head, min(map(_TERNARY_PACKINGS.index, packings)), name))
        elif not words & _FLOAT_TYPES:
            return None
    return min(candidates)[-1] if candidates else None  # the last item of a candidate is its name


def _find_by_word(model_names: Sequence[str], tag: str) -> str | None:
    """Return the first file whose name has the tag as a word. Without a tag, try `USUAL`, and then take any file."""
    tag_word = tag.removesuffix(".gguf").lower()
    patterns = [rf"(^|[-./]){re.escape(word)}[.-]" for word in ([tag_word] if tag else USUAL)]
    patterns.append(rf"(^|[-./_]){re.escape(tag_word)}(-\d{{5}}-of-\d{{5}})?\.gguf$" if tag else "")
    return next((name for pattern in patterns for name in model_names if re.search(pattern, name, re.IGNORECASE)), None)


def find_by_name(names: Sequence[str], tag: str) -> list[str]:
    """Return the first part of each GGUF whose path, or else whose name without the folder, is the tag."""
    ggufs = [name for name in names if name.endswith(".gguf")]
    if tag in ggufs:
        return gguf_files(tag)[:1]
    tag_stem = tag.lower().removesuffix(".gguf")

    def is_wanted(*spellings: str) -> bool:
        return any(spelling.lower().removesuffix(".gguf") == tag_stem for spelling in spellings)

    by_path = [name for name in ggufs if is_wanted(name, GGUF_PART.sub("", name), file_tag(name))]
    matching_names = by_path or [name for name in ggufs if is_wanted(PurePosixPath(name).name, short_name(name))]
    # Some publishers put a file and its split copy side by side, which is no ambiguity.
    first_parts: dict[str, str] = {}
    for name in matching_names:
        first_parts.setdefault(GGUF_PART.sub("", name), gguf_files(name)[0])
    return list(first_parts.values())


def file_tag(name: str) -> str:
    """Return the tag that names a file. It has the folder, unless that repeats the file's name or quantisation."""
    folder = name.rpartition("/")[0]
    stem = short_name(name)
    is_redundant = folder in ("", stem) or (is_quantisation(folder) and folder.lower() in stem.lower())
    return stem if is_redundant else f"{folder}/{stem}"


def is_quantisation(word: str) -> bool:
    """Return whether a word names a quantisation, as `Q4_K_M` and `BF16` do."""
    return QUANTISATION.match(f"-{word}", 1) is not None


def list_quantisations(name: str) -> set[str]:
    """Return the quantisations in a GGUF's name, such as `UD-Q4_K_XL` and `Q4_K_XL`, also where words follow them."""
    stem = short_name(name)
    starts = [0, *(separator.end() for separator in re.finditer(r"[-._]", stem))]
    ends = [*(separator.start() for separator in re.finditer(r"[-.]", stem)), len(stem)]
    return {stem[start:end] for start in starts for end in ends if is_quantisation(stem[start:end])}


def short_name(name: str) -> str:
    """Return a GGUF's name without its folder, its part number and its suffix."""
    return PurePosixPath(GGUF_PART.sub("", name)).stem


def _ggufs_without_words(names: Sequence[str], words: Iterable[str]) -> list[str]:
    """Return the first part of each GGUF that is neither hidden nor in `MTP/`, and has none of `words` in its name."""
    first_parts = (name for name in names if name.endswith(".gguf") and gguf_files(name)[0] == name)
    own_names = (name for name in first_parts if not in_head_folder(name))
    visible_names = (name for name in own_names if not PurePosixPath(name).name.startswith("."))
    return [name for name in visible_names if not any(word in PurePosixPath(name).name for word in words)]
