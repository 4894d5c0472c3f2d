"""Parses a model's family and size from its name, and finds the matching models in dspark's built-in catalog.

Nothing here depends on the downloaded models, so the results are the same on every machine.
"""

import re

from dspark.hub import catalog

SIZE = r"e?\d+(?:\.\d+)?[bm]|(?:(?<=inkling-2[-:])|(?<=inkling2[-:]))mini"
"""The pattern of a model's size, such as `4b` or `e2b`. `mini` is a size only in Inkling 2, which has no number."""
_NEUTRAL_WORD = r"instruct|it|chat|gguf|mtp|a[\d.]+[bm]|v[\d.]+|\d{4}"
"""The words that may follow the size. Any other, such as `Base` or `DFlash`, makes it another model or a drafter."""
_FORMAT_WORD = r"ud|i?q\d\w*|b?f16|(mx|nv)?fp\d+|int\d|qat|mlx|cloud"
"""The words for a quantisation or file format in a file name or an Ollama tag."""
_FULL_NAME = re.compile(rf"[\w.-]+/(?P<family>[a-z][\w.-]*?)-(?P<size>{SIZE})(-({_NEUTRAL_WORD}))*(:.+)?")
_NAME_OF_A_COPY = re.compile(
    rf"(?P<family>[a-z][\w.-]*?)[-:](?P<size>{SIZE})([-.]({_NEUTRAL_WORD}|{_FORMAT_WORD}))*([:@].+)?"
)


def shorten(full_name: str) -> str | None:
    """Return the FAMILY:SIZE of ORG/NAME[:TAG], such as `gemma4:12b` for `google/gemma-4-12b-it`, if it has one."""
    parts = _FULL_NAME.fullmatch(full_name.lower())
    return normalize(f"{parts['family']}:{parts['size']}") if parts else None


def normalize(name: str) -> str:
    """Return a short name in lower case, and without a hyphen before its version: `Llama-3.2` is `llama3.2`."""
    return re.sub(r"(?<=[a-z])-(?=\d)", "", name.lower())


def find_catalog_equivalent(name: str) -> catalog.CatalogModel | None:
    """Return the catalog's model with the same family and size as `name`, whatever its publisher and quantisation.

    `name` may come from the hub, Ollama or LM Studio, or be that of a folder or of a file without its suffix.
    """
    parts = _NAME_OF_A_COPY.fullmatch(name.lower().rpartition("/")[2])
    if parts is None:
        return None
    short_name = normalize(f"{parts['family']}:{parts['size']}")
    return next((model for model in catalog.read() if shorten(model.name) == short_name), None)


def list_family(family: str) -> list[catalog.CatalogModel]:
    """Return the catalog's models of a family such as `qwen3.5`."""
    prefix = f"{normalize(family)}:"
    return [model for model in catalog.read() if (shorten(model.name) or "").startswith(prefix)]
