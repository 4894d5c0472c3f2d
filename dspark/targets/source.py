"""Opens a model by its name: a GGUF or a Hugging Face directory, on disk or on the hub, or the built-in `embedded`.

`open_target` returns a `TargetSource`, through which engines read the config, the tokenizer and the weights
(`dspark.models.files.target_source` describes the methods). Everything is read lazily, so that memory can be planned
from the headers before the weights are downloaded. Files are read through `kept_files`, so that a running server keeps
its model even if the files are moved or replaced.

A *wrapper* is a multimodal model around the text model, and its *tower* is the vision encoder. A *hole* is a run of
zeros that an incomplete download has left in the weights.
"""

import os
from collections.abc import Iterator
from contextlib import suppress
from copy import replace
from dataclasses import dataclass
from functools import cached_property, partial, reduce
from pathlib import Path

from dspark.hub import hub, hub_cache, model_names, ollama, wrong_names
from dspark.hub.model_files import ModelFiles, weights_identity
from dspark.models import families
from dspark.models.config import (
    BrokenConversionError,
    DecoderConfig,
    ModelConfigError,
    add_path_to_errors,
    merged_ids,
    read_json,
)
from dspark.models.engines import register
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.families.family import Fields, ModelFamily
from dspark.models.files import (
    checkpoint_tensors,
    holes,
    kept_files,
    lm_head,
    ngram_table,
    quantized_tensors,
    safetensors_file,
    tensor_names,
)
from dspark.models.files.gguf_source import embedded_gguf
from dspark.models.files.gguf_target import GgufSource as GgufSource
from dspark.models.files.ngram_table import NgramTable
from dspark.models.files.stored_tensor import StoredTensor
from dspark.models.files.target_source import TargetSource
from dspark.models.files.weight_digests import file_digest
from dspark.models.files.weight_files import (
    DRAFTER_PREFIX,
    GGUF_PART,
    TOWER_PREFIX,
    is_gguf,
    listed_weights,
    text_weight_files,
    visible_files,
    weight_files,
)
from dspark.models.shapes import HEAD
from dspark.models.text import tokenizer as tokenizers
from dspark.models.text.tokenizer import ChatTokenizer

EMBEDDED = "embedded"
_EMBEDDING = "model.embed_tokens.weight"


@dataclass
class DirectorySource:
    """A Hugging Face directory with config.json and safetensors files."""

    name: str
    path: Path
    digest_whole_files: bool = False

    @cached_property
    def config(self) -> DecoderConfig:
        with add_path_to_errors(self.path):
            config = replace(families.from_hf(self._config_json), eos_ids=self._eos_ids())
            families.check_modelopt_file(self._folder, self._config_json)
            if self._is_wrapped:
                # A wrapper and its text model each have `tie_word_embeddings`, and may disagree. So the tensors decide.
                return replace(config, tied_embeddings=not quantized_tensors.tensors_of(HEAD, self._located_tensors()))
            return replace(config, tied_embeddings=config.tied_embeddings and not self._has_own_head())

    def _has_own_head(self) -> bool:
        if not visible_files(self._folder, "*.safetensors"):  # a config alone is enough for the sizes
            return False
        located_tensors = self._located_tensors()
        head, embedding = (
            {part: located_tensors[part] for part in quantized_tensors.tensors_of(name, located_tensors)}
            for name in (HEAD, _EMBEDDING)
        )
        return lm_head.differs_from_embedding(head, embedding)

    @property
    def _folder(self) -> Path:
        """The folder that has the model's files now, even if they were moved."""
        return kept_files.locate(self.path)

    def tokenizer(self) -> ChatTokenizer:
        return tokenizers.from_directory(self._folder, self._eos_ids())

    def _eos_ids(self) -> tuple[int, ...]:
        """Return the end-of-sequence ids. Chat models often name their end of turn only in generation_config.json."""
        files = (self._folder / name for name in ("config.json", "generation_config.json"))
        with add_path_to_errors(self.path):
            configs = [read_json(file) for file in files if file.is_file()]
            configs += [config["text_config"] for config in configs if isinstance(config.get("text_config"), dict)]
            return reduce(merged_ids, (config.get("eos_token_id") for config in configs), ())

    def suppressed_ids(self) -> tuple[int, ...]:
        file = self._folder / "generation_config.json"
        ids = (read_json(file).get("suppress_tokens") or []) if file.is_file() else []
        if not isinstance(ids, list) or any(type(token) is not int for token in ids):
            raise ModelConfigError(f"{file}: suppress_tokens is no list of token ids: fetch the file again")
        return tuple(ids)

    @cached_property
    def _config_json(self) -> Fields:
        return read_json(self._folder / "config.json")

    @cached_property
    def _family(self) -> ModelFamily:
        return families.of_directory(self._config_json)

    @property
    def _is_wrapped(self) -> bool:
        return families.is_wrapper(self._config_json)

    def _located_tensors(self) -> quantized_tensors.Located:
        return kept_files.read(self.path, self._map_tensors)

    def _map_tensors(self, folder: Path) -> quantized_tensors.Located:
        """Return the file and the memory-mapped data of each tensor of the text model, without a wrapper's prefix."""
        located_tensors = {}
        is_wrapped = self._is_wrapped
        for file in weight_files(folder):
            for name, tensor in safetensors_file.map_raw_tensors(file).items():
                text_name = tensor_names.unwrapped(name) or (None if is_wrapped else name)
                if text_name and not text_name.startswith((DRAFTER_PREFIX, f"model.{DRAFTER_PREFIX}", TOWER_PREFIX)):
                    located_tensors[text_name] = file, tensor
        return located_tensors

    def stored(self, only: frozenset[str] | None = None) -> Iterator[tuple[str, StoredTensor]]:
        return checkpoint_tensors.converted(self._family, self.config, self._located_tensors(), only)

    def stored_with_fp8(self) -> Iterator[tuple[str, StoredTensor]]:
        return checkpoint_tensors.converted(self._family, self.config, self._located_tensors(), keeps_fp8=True)

    def ngram_table(self) -> NgramTable | None:
        ngrams = self.config.ngrams
        with add_path_to_errors(self.path):
            return ngram_table.in_checkpoint(ngrams, self._located_tensors()) if ngrams else None

    def find_hole(self) -> str:
        has_plain_norms = not self._family.norm_offset

        def search() -> str:
            tensors = {name: tensor for name, (_, tensor) in self._located_tensors().items()}
            return holes.find_in_checkpoint(tensors, has_plain_norms=has_plain_norms)

        files = kept_files.read(self.path, weight_files)
        return holes.find_once(files, search, f"{has_plain_norms=}")

    def close(self) -> None:
        """Do nothing, because no file stays open."""

    def identity(self) -> str:
        """Return the digest of all shards, even those left on the hub, since a worker may have them all."""
        if not self.lacks_tower:
            return kept_files.read(self.path, lambda path: file_digest(weight_files(path), self.digest_whole_files))
        return weights_identity(ModelFiles(self.path, hub_cache.repository_of(self.path)), self.digest_whole_files)

    def weights_digest(self) -> str:
        return kept_files.read_digest(self.path, text_weight_files)

    @property
    def lacks_tower(self) -> bool:
        """Whether some listed weight files are not on disk, as when the vision tower's shards stayed on the hub."""
        return len(weight_files(self._folder)) < len(listed_weights(self._folder))


class LocatedTarget:
    """A model that has been found by its name. If it is on the hub, `source` has only headers until `download`."""

    def __init__(self, name: str, files: hub.LocatedModel, digest_whole_files: bool) -> None:
        self.name = name
        self.files = files
        self.modelfile = model_names.resolve(name).read_modelfile()
        if files.is_whole:
            self._keep_files()
        headers = None if files.is_whole else files.headers()
        if headers is None and not files.is_whole:
            _remember_identity(self._open_source(files.download(), digest_whole_files))
        self.source = self._open_source(headers or files.path, digest_whole_files)

    @property
    def on_disk(self) -> str:
        """A name that opens the downloaded model without another request to the hub."""
        needs_name = self.name == EMBEDDED or self.modelfile != ollama.Modelfile()
        return self.name if needs_name else str(self.files.path)

    def download(self) -> TargetSource:
        """Download the weights if they are missing, and return the whole source. Raises ModelConfigError."""
        if not self.files.is_whole:
            self.source = self._open_source(self.files.download(), self.source.digest_whole_files)
            self._keep_files()
            _remember_identity(self.source)
        return self.source

    def _keep_files(self) -> None:
        kept_files.keep(self.files.path, self.name, resolve=partial(_find_path, self.name))

    def _open_source(self, path: Path, digest_whole_files: bool) -> TargetSource:
        if self.name == EMBEDDED:
            return GgufSource("smollm2-135m-instruct", path, digest_whole_files)
        named_path = Path(os.path.expanduser(self.name))
        hub_name = None if os.path.exists(named_path) else self.name
        if os.path.isfile(path) and is_gguf(path):
            file_name = named_path.name if os.path.isfile(named_path) else path.name
            local_name = GGUF_PART.sub("", file_name).lower().removesuffix(".gguf")
            return _check_gguf_layout(GgufSource(hub_name or local_name, path, digest_whole_files))
        if not os.path.isfile(path / "config.json") or wrong_names.has_only_an_adapter(path):
            raise ModelConfigError(wrong_names.explain(self.name), option="--target", value=repr(self.name))
        published_names = self.files.listed.files if self.files.listed else None
        if adapter := wrong_names.describe_adapter_beside_weights(self.files.path, published_names):
            raise ModelConfigError(f"it has {adapter}", option="--target", value=repr(self.name))
        return DirectorySource(hub_name or path.resolve().name.lower(), path, digest_whole_files)


def _find_path(name: str) -> Path | None:
    """Return the file or folder on this machine that a name stands for now, or None. This makes no request."""
    with suppress(ModelConfigError, OSError):
        return model_names.resolve(name).find_path()
    return None


def _check_gguf_layout(source: GgufSource) -> GgufSource:
    """Refuse a GGUF in Ollama's layout or from a faulty converter, before any engine is asked or compiled.

    An unreadable file passes, because the engines explain what is wrong with it.
    """
    container = None
    with suppress(ModelConfigError):
        container = source.file.container
    if container is not None:
        ollama.check_layout(source.name, container)
    try:
        source.file.config()
    except BrokenConversionError as error:  # llama.cpp would load it, and abort at the first request
        raise ModelConfigError(f"{source.path}: {error}") from None
    except ModelConfigError:
        pass
    return source


def _remember_identity(source: TargetSource) -> None:
    """Cache the identity of a model whose vision tower stays on the hub, so that no later start needs the network."""
    if isinstance(source, DirectorySource) and source.lacks_tower:
        source.identity()


def locate(where: str, digest_whole_files: bool = False) -> LocatedTarget:
    """Find `embedded` (SmolLM2-135M-Instruct from its wheel), a GGUF, a model directory, or a name on the hub.

    No weights are downloaded, unless the hub serves no byte ranges. Raises ModelConfigError that says what was looked
    for and where.
    """
    where = hub.canonical_name(where)
    files = hub.LocatedModel(embedded_gguf()) if where == EMBEDDED else hub.locate(where, check=register.check_config)
    return LocatedTarget(where, files, digest_whole_files)


def check_servable(source: TargetSource) -> None:
    """Raise ModelConfigError unless some engine computes the model, and some engine reads its tokenizer."""
    register.choose(source, ModelEngineOptions())
    register.read_tokenizer(source)


def open_target(where: str, digest_whole_files: bool = False) -> TargetSource:
    """Locate and download a model in one call, for callers that need not plan memory before the download."""
    located = locate(where, digest_whole_files)
    if not located.files.is_whole:
        with located.files.naming_repository_in_errors():
            check_servable(located.source)
    return located.download()
