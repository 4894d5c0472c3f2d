"""Turns an address that was copied from a browser, or from another program's instructions, into a model's name."""

from __future__ import annotations

import re
from urllib.parse import parse_qs, unquote, urlsplit

from dspark.hub import gguf_names
from dspark.models.config import ModelConfigError

_ADDRESS = re.compile(
    r"(?:hf://|(?:https?://)?(?:www\.)?(?P<host>\w[\w.:-]*)/)"
    r"(?P<repository>\w[\w.-]*/\w[\w.-]*)(?::(?P<tag>[\w.-]+(?:/[\w.-]+)*))?"
    r"(?:/(?:tree|blob|resolve|commit)/(?P<revision>[\w.%-]+))?"
    r"(?P<path>/[^?#]*)?(?:\?(?P<query>[^#]*))?(?:#.*)?"
)
_NOT_MODELS = ("datasets", "spaces", "collections", "papers", "blog", "docs")


def to_name(address: str) -> str | None:
    """Return the ORG/NAME[:TAG] of a model's page or file on the hub, or None for any other text.

    Raise ModelConfigError for an address of the hub that no name can stand for.
    """
    parts = _ADDRESS.fullmatch(address.strip())
    if parts is None or (parts["host"] and not _is_hub(parts["host"])):
        return None
    repository = parts["repository"].removesuffix(".git")
    if repository.partition("/")[0] in _NOT_MODELS:
        raise ModelConfigError(f"{address} is not a model's page: open the model on the hub, and copy that address")
    path = unquote(parts["path"] or "").strip("/")
    path = parse_qs(parts["query"] or "").get("show_file_info", [path])[0]
    tag = parts["tag"]
    if path.endswith(".gguf"):
        tag = gguf_names.file_tag(path)
    elif path.endswith(".safetensors") and "/" in path:
        folder = path.rpartition("/")[0]
        raise ModelConfigError(
            f"{address} lies in a folder, and {repository} stands for the model at the top: run "
            f'`dspark hf download {repository} --include "{folder}/*" --local-dir DIR` and give DIR/{folder}'
        )
    elif "/tree/" in address:
        tag = path
    name = f"{repository}:{tag}" if tag and tag != "latest" else repository
    if parts["revision"] not in (None, "main"):
        raise ModelConfigError(
            f"{address} names a revision, and dspark downloads only the newest: give {name}, or run "
            f"`dspark hf download {repository} --revision {unquote(parts['revision'])} --local-dir DIR` and give DIR"
        )
    return name


def _is_hub(host: str) -> bool:
    from huggingface_hub import constants

    hosts = [urlsplit(url).netloc for url in (constants.HUGGINGFACE_CO_URL_HOME, constants.ENDPOINT)]
    return host.lower() in ("hf.co", *hosts)
