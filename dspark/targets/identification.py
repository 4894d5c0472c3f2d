"""Computes the digests of a `ModelIdentity`, for every kind of model and every engine.

`identify_files` gives the parts that no option of the HTTP endpoint changes. A server completes them with
`add_request_defaults`. A cluster's preflight starts no server, and completes them with `add_published_defaults`.

Only large files are read for a digest, and only once, since `weight_digests` caches it. JSON is digested as parsed, so
its layout does not count.
"""

import hashlib
import json
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from dspark.models.config import ModelConfigError, read_json
from dspark.models.families.quantization_config import MODELOPT_FILE
from dspark.models.files import kept_files, sentence_modules
from dspark.models.files.target_source import TargetSource
from dspark.models.identity import CONFIG, DEFAULTS, ENCODER, TEMPLATE, TOKENIZER, WEIGHTS, ModelIdentity
from dspark.models.text import tekken, tokenizer_files
from dspark.models.text.readout import LOGIT_SCORE_FILE
from dspark.models.text.tokenizer import ChatTokenizer
from dspark.targets import generation_config, ignored_keys
from dspark.targets.source import DirectorySource

_DIGEST_DIGITS = 12
_FURTHER_CONFIG_FILES = (MODELOPT_FILE, LOGIT_SCORE_FILE, *sentence_modules.FILES)
"""The files that decide, with config.json, what a checkpoint computes from its weights."""


def identify_files(source: TargetSource, encoder_file: Path | None = None, pooling: str | None = None) -> ModelIdentity:
    """Return the identity of a model's weights, config, tokenizer and image encoder. Raises UserError.

    `pooling` is that of an embedding model, which an option can choose.
    """
    config: list[object] = [pooling] if pooling else []
    tokenizer_digest = None
    if isinstance(source, DirectorySource):
        folder = kept_files.locate(source.path)
        config.append(read_json(folder / "config.json"))
        config += [_digest_file(source.path / name) for name in _FURTHER_CONFIG_FILES if (folder / name).is_file()]
        tokenizer_digest = _digest_tokenizer(source.path)
    return ModelIdentity.of(
        {
            WEIGHTS: source.weights_digest(),
            CONFIG: _digest(*config) if config else None,
            TOKENIZER: tokenizer_digest,
            ENCODER: _digest_file(encoder_file) if encoder_file else None,
        }
    )


def add_request_defaults(
    identity: ModelIdentity,
    tokenizer: ChatTokenizer,
    template_variables: Mapping[str, Any],
    generation_defaults: Mapping[str, object],
) -> ModelIdentity:
    """Return the identity with the chat template and the generation defaults that a server applies."""
    template = [tokenizer.template_source, template_variables]
    if tokenizer.default_system_prompt:
        template.append(tokenizer.default_system_prompt)
    # 1 and 1.0 are the same default.
    defaults = {name: float(value) if isinstance(value, int) else value for name, value in generation_defaults.items()}
    return identity.replacing({TEMPLATE: _digest(template), DEFAULTS: _digest(defaults, sorted(tokenizer.eos_ids))})


def add_published_defaults(identity: ModelIdentity, source: TargetSource) -> ModelIdentity:
    """Return the identity with a checkpoint's own chat template and generation config. A GGUF's weights cover both."""
    if not isinstance(source, DirectorySource):
        return identity
    with suppress(ModelConfigError):  # an option may replace a damaged file, and otherwise the start explains it
        template = tokenizer_files.chat_template(source.path, tokenizer_files.tokenizer_config(source.path))
        identity = identity.replacing({TEMPLATE: _digest(template)})
    with suppress(ModelConfigError):
        file = source.path / generation_config.FILE
        config = ignored_keys.select_effective(read_json(file) if file.is_file() else {})
        identity = identity.replacing({DEFAULTS: _digest(config)})
    return identity


def _digest_tokenizer(path: Path) -> str | None:
    """Return the digest of a checkpoint's vocabulary and tokenizer settings, or None if it has no vocabulary."""
    folder = kept_files.locate(path)
    candidates = (tokenizer_files.tokenizer_file(folder, "tokenizer.json"), folder / tekken.FILE)
    vocabulary_file = next((file for file in candidates if file.is_file()), None)
    if vocabulary_file is None:
        return None
    settings = tokenizer_files.tokenizer_config(folder)
    settings.pop("chat_template", None)
    return _digest(_digest_file(path / vocabulary_file.relative_to(folder)), settings)


def _digest_file(file: Path) -> str:
    return kept_files.read_digest(file, lambda located: [located])[:_DIGEST_DIGITS]


def _digest(*values: object) -> str:
    text = "".join(json.dumps(value, sort_keys=True) for value in values)
    return hashlib.sha256(text.encode()).hexdigest()[:_DIGEST_DIGITS]
