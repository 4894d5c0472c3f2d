"""Opens a target's *outline*: a stub with only what a drafter needs, which is sizes, digests, embedding and LM head.

A *worker* (drafting process) and the vLLM plugin never compute the target. So they need not download all of it, and can
take architectures that dspark's engines do not know. For the known architectures, an outline has the same `identity`
digest as the whole model in `source.py`, which the server compares in its handshake with a worker.
"""

import hashlib
import re
import shutil
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, Protocol, cast

from dspark.hub import partial_model
from dspark.hub.hub import LocatedModel, canonical_name
from dspark.hub.model_files import CONFIGS, IDENTITY, VOCABULARIES, ModelFiles, find_files, identity_record
from dspark.hub.model_files import weights_identity as weights_identity
from dspark.hub.partial_model import PartialModel
from dspark.models import families
from dspark.models.config import DecoderConfig, ModelConfigError, TargetSizes, add_path_to_errors, integer, read_json
from dspark.models.engines.register import read_tokenizer
from dspark.models.files import kept_files, lm_head, quantized_tensors, safetensors_file
from dspark.models.files.gguf_container import gguf_paths
from dspark.models.files.gguf_source import GgufFile
from dspark.models.files.safetensors_file import RawTensor
from dspark.models.files.stored_tensor import StoredTensor
from dspark.models.files.target_source import TargetSource
from dspark.models.files.tensor_names import OUTSIDE_LAYERS, unwrapped
from dspark.models.files.weight_files import DRAFTER_PREFIX, SINGLE, has_drafter
from dspark.models.text.tokenizer import ChatTokenizer
from dspark.models.text.tokenizer_files import stored_tokenizer
from dspark.targets.source import EMBEDDED, GgufSource, locate

_EMBEDDING = "model.embed_tokens.weight"
_HEAD = "lm_head.weight"
_NAME_PATTERNS = {
    _EMBEDDING: "embed_tokens|tok_embeddings|wte|word_embeddings|embed_in|embeddings?|embed",
    _HEAD: "lm_head|embed_out|output_layer|output|head",
    "model.norm.weight": "norm",
}
"""The names that other families give each tensor, keyed by Llama's name."""
_TEXT_MODEL_PREFIX = (
    r"((model|language_model|text_model|llm|thinker|transformer|decoder|gpt_neox|backbone|embedding)\.)*"
)
_TEXT_CONFIG_KEYS = ("thinker_config", "text_config", "llm_config", "language_config")
_SIZE_KEYS = (
    ("hidden_size", "n_embd", "d_model", "dim"),
    ("vocab_size", "padded_vocab_size"),
    ("num_hidden_layers", "n_layer", "num_layers", "n_layers"),
)
"""The config keys under which families state the hidden size, the vocabulary size and the number of layers."""


class TargetOutline(Protocol):
    """The part of a target that drafting reads. Every `TargetSource` is also an outline."""

    name: str
    digest_whole_files: bool

    @property
    def config(self) -> DecoderConfig | TargetSizes: ...

    def tokenizer(self) -> ChatTokenizer | bytes:
        """Return the tokenizer, or its file's digest if it cannot be read."""
        ...

    def stored(self, only: frozenset[str] | None = None) -> Iterator[tuple[str, StoredTensor]]:
        """Yield the tensors in their stored formats, under Llama's names. `only` limits them to these names."""
        ...

    def identity(self) -> str:
        """Return the digest by which a server and a worker check that they have the same target."""
        ...


class SourceOutline:
    """The outline of a target whose files are already open.

    `parts` is set if only some tensors of the GGUF are downloaded, and fetches more on demand. `awaited` is the model's
    pending download, if `source` so far has only the files' headers.
    """

    def __init__(
        self,
        source: TargetSource,
        config: TargetSizes,
        parts: PartialModel | None = None,
        awaited: LocatedModel | None = None,
    ) -> None:
        self.awaited = None if awaited is None or awaited.is_whole else awaited
        self.name = source.name
        self.digest_whole_files = source.digest_whole_files
        self.config = config
        self.path = source.path
        self._source = source
        self._parts = parts
        self._tokenizer: ChatTokenizer | None = None

    @property
    def gguf(self) -> GgufFile | None:
        """The target's GGUF, or None for a Hugging Face directory."""
        return self._source.file if isinstance(self._source, GgufSource) else None

    def fetch(self, prefixes: tuple[str, ...]) -> None:
        """Download the GGUF tensors whose names begin with one of `prefixes`. Call this before reading them."""
        if self._parts is not None:
            self._parts.fetch(gguf_paths(self.path), lambda name: name.startswith(prefixes))

    def tokenizer(self) -> ChatTokenizer:
        self._tokenizer = self._tokenizer or read_tokenizer(self._source)
        return self._tokenizer

    def stored(self, only: frozenset[str] | None = None) -> Iterator[tuple[str, StoredTensor]]:
        if self.gguf is not None:
            self.fetch(_gguf_prefixes(only))
            return self.gguf.outside_layers(only)
        return DirectoryOutline(self.name, ModelFiles(kept_files.locate(self._source.path))).stored(only)

    def identity(self) -> str:
        return self._source.identity()


@dataclass
class DirectoryOutline:
    """The outline of a Hugging Face directory, of a model on the hub, or of a stub that `write` has made."""

    name: str
    files: ModelFiles
    digest_whole_files: bool = False

    @cached_property
    def config(self) -> TargetSizes:
        file = self.files.first_of(CONFIGS)
        text_config = config_json = read_json(file)
        is_gemma = "gemma" in f"{text_config.get('architectures')} {text_config.get('model_type')}".lower()
        for key in _TEXT_CONFIG_KEYS:  # a multimodal config nests the text model's, which inherits only the tying
            if isinstance(text_config.get(key), dict):
                inherited = {name: text_config[name] for name in text_config.keys() & {"tie_word_embeddings"}}
                text_config = inherited | text_config[key]
        text_config = {**families.defaults_of(config_json), **text_config}
        with add_path_to_errors(file):
            hidden, vocab, layers = (_read_size(text_config, names, file) for names in _SIZE_KEYS)
            return TargetSizes(hidden, vocab, layers, bool(text_config.get("tie_word_embeddings")), is_gemma)

    def tokenizer(self) -> ChatTokenizer | bytes:
        return self._tokenizer

    @cached_property
    def _tokenizer(self) -> ChatTokenizer | bytes:
        file = self.files.first_of(VOCABULARIES)
        if file.name == "tokenizer.json":
            return ChatTokenizer(stored_tokenizer(file.parent), "", special_tokens={}, eos_ids=())
        return hashlib.sha256(file.read_bytes()).digest()

    def stored(self, only: frozenset[str] | None = None) -> Iterator[tuple[str, StoredTensor]]:
        """Yield the embedding, the LM head and the final norm, under Llama's names."""
        for name, stored_name, located in self._fetch_tensors(only or _NAME_PATTERNS):
            # A drafter may use only the matrix's values, so an FP8 matrix is returned with its scale already applied.
            yield name, quantized_tensors.read_all(located, with_factors=False)[stored_name]

    @cached_property
    def has_own_head(self) -> bool:
        """Whether the model stores an LM head that differs from its embedding. Checking that may download both."""
        if not quantized_tensors.tensors_of(_HEAD, self.files.tensors()):
            return False
        located = {name: tensors for name, _, tensors in self._fetch_tensors({_HEAD, _EMBEDDING})}
        return lm_head.differs_from_embedding(located[_HEAD], located.get(_EMBEDDING, {}))

    def _fetch_tensors(self, names: Collection[str]) -> Iterator[tuple[str, str, quantized_tensors.Located]]:
        """Fetch each tensor in `names` that the model has, with its scales.

        Yield the tensor's name, its name in the files, and the tensors that it is stored in.
        """
        files_by_tensor = self.files.tensors()
        for name in sorted(_NAME_PATTERNS.keys() & names):
            if (stored_name := _resolve_stored_name(name, files_by_tensor)) is None:
                continue
            parts = quantized_tensors.tensors_of(stored_name, files_by_tensor)
            if self.files.parts:
                self.files.fetch_tensors(parts)
            files = {part: self.files.path(files_by_tensor[part]) for part in parts}
            contents = {file: safetensors_file.map_raw_tensors(file) for file in set(files.values())}
            for part, file in files.items():
                if part not in contents[file]:
                    raise ModelConfigError(f"{file} lacks the tensor {part}: download it again")
            yield name, stored_name, {part: (file, contents[file][part]) for part, file in files.items()}

    def identity(self) -> str:
        return weights_identity(self.files, self.digest_whole_files)

    def write(self, directory: Path) -> None:
        """Write a small directory that stands for the target on a worker's machine, with any built-in drafter.

        Raises ModelConfigError or OSError.
        """
        if directory.exists() and (not directory.is_dir() or any(directory.iterdir())):
            raise ModelConfigError(f"{directory} exists already: name a new or empty directory")
        metadata_files = [self.files.first_of(CONFIGS), self.files.first_of(VOCABULARIES)]
        config_json = read_json(metadata_files[0])
        may_draft = has_drafter(config_json) or families.has_mtp(families.architecture_of(config_json))
        drafter_files = self.files.drafter_weights() if may_draft else []
        record = identity_record(self.files, self.digest_whole_files, has_drafter=bool(drafter_files))
        tensors: dict[str, RawTensor] = {}
        for path in self.files.fetch(drafter_files):
            file_tensors = safetensors_file.map_raw_tensors(path)
            tensors |= {name: raw for name, raw in file_tensors.items() if name.startswith(DRAFTER_PREFIX)}
        for name, _, located in self._fetch_tensors(_NAME_PATTERNS.keys() - ({_HEAD} if is_tied(self) else set())):
            quantized_tensors.read_all(located)  # refuses here what a worker could not read
            module_prefix = name.removesuffix("weight")
            tensors |= {module_prefix + part.rpartition(".")[2]: raw for part, (_, raw) in located.items()}
        directory.mkdir(parents=True, exist_ok=True)
        (directory / IDENTITY).write_bytes(record)
        safetensors_file.write(directory / SINGLE, tensors)
        for file in metadata_files:
            shutil.copyfile(file, directory / file.name)


def is_tied(target: TargetOutline) -> bool:
    """Return whether the target uses its embedding as its LM head. As in `DirectorySource`, the tensors decide.

    An outline's `config` only repeats config.json, since listing the tensors may need a download.
    """
    if not isinstance(target, DirectoryOutline):
        return target.config.tied_embeddings
    if families.is_wrapper(read_json(target.files.first_of(CONFIGS))):
        return not any((unwrapped(name) or "").startswith("lm_head.") for name in target.files.tensors())
    return target.config.tied_embeddings and not target.has_own_head


def architecture_of(target: TargetOutline) -> str:
    """Return the architecture as the files name it, in lower case and without underscores.

    Examples are `qwen35moe` and `qwen35moeforcausallm`.
    """
    if isinstance(target, SourceOutline) and target.gguf is not None:
        name = str(target.gguf.container.required("general.architecture"))
    else:
        assert isinstance(target, SourceOutline | DirectoryOutline)
        files = target.files if isinstance(target, DirectoryOutline) else ModelFiles(target.path)
        name = families.architecture_of(read_json(files.first_of(CONFIGS)))
    return name.lower().replace("_", "")


def _read_size(config_fields: Mapping[str, Any], names: tuple[str, ...], file: Path) -> int:
    for name in names:
        if name in config_fields:
            return integer(config_fields, name)
    raise ModelConfigError(f"{file} does not state the text model's {names[0]}: add the field")


def tensor_filter(target: TargetOutline, names: Collection[str]) -> Callable[[str], bool]:
    """Return a test of whether a tensor of the target's files is needed for one of these `stored` names."""
    if isinstance(target, SourceOutline) and target.gguf is not None:
        return lambda tensor: tensor.startswith(_gguf_prefixes(names))
    files_by_tensor = ModelFiles(path_of(target)).tensors()
    stored_names = filter(None, (_resolve_stored_name(name, files_by_tensor) for name in names))
    return {part for name in stored_names for part in quantized_tensors.tensors_of(name, files_by_tensor)}.__contains__


def path_of(target: TargetOutline) -> Path:
    """Return the target's folder or GGUF."""
    return target.files.directory if isinstance(target, DirectoryOutline) else cast(SourceOutline, target).path


def _gguf_prefixes(only: Collection[str] | None) -> tuple[str, ...]:
    """Return the GGUF name prefixes of these tensors. They are prefixes because a matrix may have a scale beside it."""
    return tuple(
        gguf_name.removesuffix("weight") for gguf_name, name in OUTSIDE_LAYERS.items() if only is None or name in only
    )


def _resolve_stored_name(name: str, files_by_tensor: Mapping[str, str]) -> str | None:
    """Return the name that a tensor has in the files, or None. For a quantised tensor, that is `MODULE.weight`.

    Many families tie their embeddings without saying so. A head in AWQ or GPTQ has tensors of other names.
    """
    stored_name = _find_stored_name(name, files_by_tensor)
    if stored_name is None and name == _HEAD and not any("lm_head" in other for other in files_by_tensor):
        return _find_stored_name(_EMBEDDING, files_by_tensor)
    return stored_name


def _find_stored_name(name: str, files_by_tensor: Mapping[str, str]) -> str | None:
    pattern = re.compile(rf"{_TEXT_MODEL_PREFIX}({_NAME_PATTERNS[name]})\.weight")
    if quantized_tensors.tensors_of(name, files_by_tensor):
        return name
    return min(filter(pattern.fullmatch, map(quantized_tensors.weight_name, files_by_tensor)), default=None)


def open_outline(
    where: str,
    digest_whole_files: bool = False,
    revision: str | None = None,
    *,
    partial_download: bool = False,
) -> TargetOutline:
    """Open the outline of any target that `open_target` takes, or raise ModelConfigError.

    `revision` and `partial_download` apply to a model on the hub. With `partial_download`, only the tensors that are
    read are downloaded, unless whole files must be digested. Otherwise the files that hold them are downloaded.
    """
    where = canonical_name(kept_files.locate_name(where))
    files = None if where == EMBEDDED else find_files(where, revision)
    if partial_download and not digest_whole_files and (partial := _open_partial_outline(where, files)) is not None:
        return partial
    if files is None:
        located = locate(where, digest_whole_files)
        if not located.files.is_whole:
            with located.files.naming_repository_in_errors():
                read_tokenizer(located.source)
        source = located.download()
        assert isinstance(source, GgufSource)
        return SourceOutline(source, source.file.sizes())
    return DirectoryOutline(files.repository or files.directory.resolve().name.lower(), files, digest_whole_files)


def _open_partial_outline(where: str, files: ModelFiles | None) -> TargetOutline | None:
    if files is None:
        if (parts_and_path := partial_model.of_gguf(where)) is None:
            return None
        gguf_parts, path = parts_and_path
        source = GgufSource(where, path)
        return SourceOutline(source, source.file.sizes(), gguf_parts)
    # DeepSeek-V4's drafter downloads whole shards itself.
    if not files.repository or has_drafter(read_json(files.first_of(CONFIGS))):
        return None
    parts = partial_model.of_checkpoint(files.repository, files.directory, files.descriptions(), files.weights)
    return DirectoryOutline(files.repository, ModelFiles(parts.folder, parts=parts)) if parts else None
