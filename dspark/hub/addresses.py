"""Turns an address that was copied from a browser, or from another program's instructions, into a model's name.

The result is ORG/NAME[:TAG] on the Hugging Face hub, where a tag such as `Q4_K_M` selects one GGUF of a repository.
"""

import re
from urllib.parse import parse_qs, quote, unquote, urlsplit

from dspark.hub import gguf_names
from dspark.models.config import ModelConfigError

_ADDRESS = re.compile(
    r"(?:hf://|(?:https?://)?(?:www\.)?(?P<host>\w[\w.:-]*)/)"
    r"(?P<repository>\w[\w.-]*/\w[\w.-]*)(?::(?P<tag>[\w.-]+(?:/[\w.-]+)*))?"
    r"(?:/(?:tree|blob|resolve|commit)/(?P<revision>[\w.%-]+))?"
    r"(?P<path>/[^?#]*)?(?:\?(?P<query>[^#]*))?(?:#.*)?"
)
"""Matches `hf://ORG/NAME` and `https://HOST/ORG/NAME/blob/REVISION/PATH?QUERY`, in which most parts are optional."""
_NON_MODEL_SECTIONS = ("datasets", "spaces", "collections", "papers", "blog", "docs")


def to_name(address: str) -> str | None:
    """Return the ORG/NAME[:TAG] of a model's page or file on the hub, or None for any other text.

    Raise ModelConfigError for a hub address that no name can express, such as one of a dataset or an old revision.
    """
    match = _ADDRESS.fullmatch(address.strip())
    if match is None or (match["host"] and match["host"].lower() not in _list_hub_hosts()):
        return None
    repository = match["repository"].removesuffix(".git")
    if repository.partition("/")[0] in _NON_MODEL_SECTIONS:
        raise ModelConfigError(f"{address} is not a model's page: open the model on the hub, and copy that address")
    path = unquote(match["path"] or "").strip("/")
    path = parse_qs(match["query"] or "").get("show_file_info", [path])[0]
    tag = match["tag"]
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
    if match["revision"] not in (None, "main"):
        raise ModelConfigError(
            f"{address} names a revision, and dspark downloads only the newest: give {name}, or run "
            f"`dspark hf download {repository} --revision {unquote(match['revision'])} --local-dir DIR` and give DIR"
        )
    return name


def list_addresses(name: str) -> list[str]:
    """Return the addresses of ORG/NAME[:TAG] that the hub's pages and other programs show."""
    repository, _, tag = name.partition(":")
    if not tag:
        suffixes = ["", "/", ":latest", ".git", "/tree/main"]
    elif tag.endswith(".gguf"):
        pages = [f"/blob/main/{tag}", f"/resolve/main/{tag}", f"/resolve/main/{tag}?download=true"]
        suffixes = [f":{tag}", f"/{tag}", f"?show_file_info={tag}", f"?show_file_info={quote(tag, safe='')}", *pages]
    else:
        suffixes = [f":{tag}", f"/tree/main/{tag}"]
    schemes = ("", "https://", "http://", "www.", "https://www.")
    prefixes = ["hf://", *(f"{scheme}{host}/" for scheme in schemes for host in _list_hub_hosts())]
    return [prefix + repository + suffix for prefix in prefixes for suffix in suffixes]


def _list_hub_hosts() -> list[str]:
    from huggingface_hub import constants

    return ["hf.co", *(urlsplit(url).netloc for url in (constants.HUGGINGFACE_CO_URL_HOME, constants.ENDPOINT))]
