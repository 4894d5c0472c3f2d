"""The tokenizer files of a Hugging Face directory, read with transformers' order of precedence."""

from pathlib import Path
from typing import Any

from tokenizers import Tokenizer

from dspark.models.config import DamagedFileError, ModelConfigError, read_json, read_text

_DEFAULT = "default"
COMPAT_FOLDER = "tokenizer-compat"
"""The subfolder with a tokenizer.json and a template, in checkpoints whose tokenizer is Python code (Qwen4)."""
COMPAT_TOKENIZER = f"{COMPAT_FOLDER}/tokenizer.json"
_SLOW_TOKENIZER_FILES = ("tokenizer.model", "spiece.model", "vocab.json", "vocab.txt", "*.tiktoken", "tiktoken.model")
"""The patterns of the files in which other formats keep a vocabulary."""


def tokenizer_file(directory: Path, name: str) -> Path:
    """Return the path of one of the tokenizer's files, which need not exist.

    If only `COMPAT_FOLDER` has a tokenizer.json, its files take precedence over the files in `directory` itself.
    """
    uses_compat = not (directory / "tokenizer.json").is_file() and (directory / COMPAT_TOKENIZER).is_file()
    compat_file = directory / COMPAT_FOLDER / name
    return compat_file if uses_compat and compat_file.is_file() else directory / name


def stored_tokenizer(directory: Path) -> Tokenizer:
    """Load tokenizer.json, without the truncation and padding that its training may have set."""
    file = tokenizer_file(directory, "tokenizer.json")
    if not file.is_file():
        raise ModelConfigError(_explain_missing_tokenizer(directory))
    text = read_text(file)
    try:
        tokenizer = Tokenizer.from_str(text)
    except Exception as error:  # the library raises nothing narrower
        raise DamagedFileError(file, f"is no whole tokenizer ({error})", "copy or download the file again") from None
    tokenizer.no_truncation()
    tokenizer.no_padding()
    return tokenizer


def _explain_missing_tokenizer(directory: Path) -> str:
    """Return the remedy for a directory without a tokenizer.json, which depends on whether it has any vocabulary."""
    save = f"save_pretrained({str(directory)!r})"
    if any(any(directory.glob(pattern)) for pattern in _SLOW_TOKENIZER_FILES):
        return (
            f"{directory} has no tokenizer.json: convert its tokenizer to the fast format with transformers' "
            f"`AutoTokenizer.from_pretrained({str(directory)!r}).{save}`"
        )
    return (
        f"{directory} has no tokenizer.json, which saving or merging a model does not write: add the tokenizer of the "
        f"model that it was made from with transformers' `AutoTokenizer.from_pretrained(BASE_MODEL).{save}`"
    )


def tokenizer_config(directory: Path) -> dict[str, Any]:
    """Read tokenizer_config.json, and for an older model also special_tokens_map.json."""
    config = _optional_json(tokenizer_file(directory, "tokenizer_config.json"))
    if "added_tokens_decoder" not in config:
        config |= _optional_json(tokenizer_file(directory, "special_tokens_map.json"))
    return config


def _optional_json(file: Path) -> dict[str, Any]:
    return dict(read_json(file)) if file.is_file() else {}


def chat_template(directory: Path, config: dict[str, Any]) -> str:
    """Return the default template, or "" if there is none. A template file overrides the config's entry."""
    for name in (f"additional_chat_templates/{_DEFAULT}.jinja", "chat_template.jinja"):
        if (file := tokenizer_file(directory, name)).is_file():
            return read_text(file, verbatim=False)
    # A multimodal model may keep it with its processor's files.
    template = (
        _optional_json(directory / "chat_template.json").get("chat_template") or config.get("chat_template") or ""
    )
    if isinstance(template, str):
        return template
    templates_by_name = {entry.get("name"): entry.get("template") for entry in template if isinstance(entry, dict)}
    if not isinstance(templates_by_name.get(_DEFAULT), str):
        raise ModelConfigError(
            f"tokenizer_config.json: chat_template is a list without a template named '{_DEFAULT}': rename one of them"
        )
    return str(templates_by_name[_DEFAULT])


def special_tokens(config: dict[str, Any]) -> dict[str, Any]:
    """Return the special tokens that templates use by name, such as `bos_token`, and `additional_special_tokens`."""
    extra = config.get("extra_special_tokens")
    merged_config = {**config, **extra} if isinstance(extra, dict) else config
    tokens_by_name: dict[str, Any] = {
        name: token_text(value)
        for name, value in merged_config.items()
        if name.endswith("_token") and token_text(value)
    }
    additional = config.get("additional_special_tokens") or (extra if isinstance(extra, list) else None)
    if additional:
        tokens_by_name["additional_special_tokens"] = [token_text(token) for token in additional]
    return tokens_by_name


def token_text(value: Any) -> str:
    """Return a token's text, which is stored as a string or in an object. Return "" for any other value."""
    if isinstance(value, dict):
        value = value.get("content")
    return value if isinstance(value, str) else ""
