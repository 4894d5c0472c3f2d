"""Where a target comes from: the embedded model, a GGUF file or a Hugging Face directory, on disk or on the hub.

`open_target("embedded" | path)` returns a `TargetSource`: configuration, tokenizer, identities and weights, read
lazily, so that a worker can read the embedding alone and `--help` reads nothing.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from functools import cached_property, reduce
from pathlib import Path

import xxhash

from dspark.models import families
from dspark.models.config import DecoderConfig, ModelConfigError, merged_ids, naming, read_json
from dspark.models.engines import register
from dspark.models.engines.engine import ModelEngine, Options
from dspark.models.families.family import Family, Fields
from dspark.models.files import expert_tensors, hub, safetensors_file, tensor_names
from dspark.models.files.gguf_container import gguf_paths
from dspark.models.files.gguf_source import GgufFile, embedded_gguf
from dspark.models.files.safetensors_file import RawTensor
from dspark.models.files.stored_tensor import StoredTensor, as_floats, from_floats
from dspark.models.files.target_source import TargetSource
from dspark.models.files.weight_files import DRAFTER_PREFIX, GGUF_PART, weight_files
from dspark.models.shapes import HEAD
from dspark.models.text import tokenizer as tokenizers
from dspark.models.text.tokenizer import ChatTokenizer

EMBEDDED = "embedded"
END_BYTES = 1 << 20


@dataclass
class GgufSource:
    """A GGUF file, or any part of a split one."""

    name: str
    path: Path
    digest_whole_files: bool = False

    @cached_property
    def file(self) -> GgufFile:
        return GgufFile(self.path)

    @cached_property
    def config(self) -> DecoderConfig:
        with naming(self.path):
            return self.file.config()

    def tokenizer(self) -> ChatTokenizer:
        with naming(self.path):
            return tokenizers.from_gguf(self.file.tokenizer())

    def stored(self, only: frozenset[str] | None = None) -> Iterator[tuple[str, StoredTensor]]:
        return self.file.stored(only)

    def close(self) -> None:
        self.__dict__.pop("file", None)  # a vocabulary alone is a quarter of a million objects

    def identity(self) -> str:
        return file_digest(gguf_paths(self.path), self.digest_whole_files)


@dataclass
class DirectorySource:
    """A Hugging Face directory with config.json and safetensors files."""

    name: str
    path: Path
    digest_whole_files: bool = False

    @cached_property
    def config(self) -> DecoderConfig:
        with naming(self.path):
            config = replace(families.from_hf(self._stated), eos_ids=self._eos_ids())
            # A wrapper and its text model each say whether they are tied, and published ones contradict each other.
            return replace(config, tied_embeddings=HEAD not in self._raw()) if self._wrapped else config

    def tokenizer(self) -> ChatTokenizer:
        return tokenizers.from_directory(self.path, self._eos_ids())

    def _eos_ids(self) -> tuple[int, ...]:
        """Chat models often end a turn with a token that only the second file names."""
        files = (self.path / name for name in ("config.json", "generation_config.json"))
        with naming(self.path):
            stated = [read_json(file) for file in files if file.is_file()]
            stated += [raw["text_config"] for raw in stated if isinstance(raw.get("text_config"), dict)]
            return reduce(merged_ids, (raw.get("eos_token_id") for raw in stated), ())

    @cached_property
    def _stated(self) -> Fields:
        return read_json(self.path / "config.json")

    @cached_property
    def _family(self) -> Family:
        return families.of_directory(self._stated)

    @property
    def _wrapped(self) -> bool:
        return families.architecture_of(self._stated) in self._family.wrappers

    def _raw(self) -> dict[str, tuple[Path, RawTensor]]:
        """The text model's tensors, each with its file."""
        found, wrapped = {}, self._wrapped
        for file in weight_files(self.path):
            for name, tensor in safetensors_file.raw(file).items():
                if (own := tensor_names.unwrapped(name) if wrapped else name) and not own.startswith(DRAFTER_PREFIX):
                    found[own] = file, tensor
        return found

    def _tensors(self) -> dict[str, StoredTensor]:
        """Under the family's own names, with all experts of a layer in one."""
        raw, tensors = self._raw(), {}
        for stem in [name.removesuffix("_blocks") for name in raw if name.endswith("_blocks")]:
            if f"{stem}_scales" in raw:
                tensors[stem] = expert_tensors.from_mxfp4(
                    stem, [raw.pop(stem + end)[1] for end in ("_blocks", "_scales")]
                )
        tensors |= dict(safetensors_file.as_stored(file, name, tensor) for name, (file, tensor) in raw.items())
        if self._family.inputs_first:
            tensors = {name: expert_tensors.outputs_first(tensor) for name, tensor in tensors.items()}
        return expert_tensors.stacked(tensors)

    def stored(self, only: frozenset[str] | None = None) -> Iterator[tuple[str, StoredTensor]]:
        for own, whole in self._tensors().items():
            for name, part in tensor_names.parts(own, self.config, self._family.renamed).items():
                if only is None or name in only:
                    tensor, offset = part(whole), self._family.norm_offset if name.endswith("norm.weight") else 0
                    yield name, from_floats(as_floats(tensor).reshape(tensor.shape) + offset) if offset else tensor

    def close(self) -> None:
        """Nothing is kept."""

    def identity(self) -> str:
        return file_digest(weight_files(self.path), self.digest_whole_files)


def file_digest(paths: list[Path], whole: bool = False) -> str:
    """The identity of weights in HELLO. Peers of every release can compute that of the ends, so it is the default."""
    return _whole_digest(paths) if whole else ends_digest(map(_ends, paths))


def _whole_digest(paths: list[Path]) -> str:
    """XXH3 keeps up with any disk. The prefix tells the reader of a mismatch which side has the option."""
    digest = xxhash.xxh3_128()
    for path in paths:
        with path.open("rb") as file:
            while piece := file.read(1 << 20):
                digest.update(piece)
    return f"digest-whole-files:{digest.hexdigest()}"


def ends_digest(files: Iterable[tuple[int, bytes, bytes]]) -> str:
    """SHA-256 over the size and the first and last MiB of each file."""
    digest = hashlib.sha256()
    for size, first, last in files:
        digest.update(size.to_bytes(8, "little") + first + last)
    return digest.hexdigest()


def _ends(path: Path) -> tuple[int, bytes, bytes]:
    size = path.stat().st_size
    with path.open("rb") as file:
        first = file.read(END_BYTES)
        file.seek(max(0, size - END_BYTES))
        return size, first, file.read(END_BYTES)


Admit = Callable[[TargetSource], object]
"""Gets a model of the hub with its headers only, and raises ModelConfigError where its download would be of no use."""


def servable(source: TargetSource, options: Options | None = None) -> ModelEngine:
    """An `Admit`: some engine computes the model, and some engine reads its tokenizer."""
    engine = register.choose(source, options or Options())
    register.read_tokenizer(source)
    return engine


def open_target(where: str, digest_whole_files: bool = False, admit: Admit = servable) -> TargetSource:
    """`embedded` (SmolLM2-135M-Instruct from its wheel), a .gguf file, a model directory, or ORG/NAME.

    Raises ModelConfigError that says what was looked for and where.
    """
    if where == EMBEDDED:
        return GgufSource("smollm2-135m-instruct", embedded_gguf(), digest_whole_files)

    def ask(hollow: Path) -> None:
        admit(DirectorySource(where, hollow) if hollow.is_dir() else GgufSource(where, hollow))

    path = hub.locate(where, admit=ask)
    hub_name = where if path != Path(where).expanduser() else None
    if path.suffix == ".gguf" and path.is_file():
        return GgufSource(hub_name or Path(GGUF_PART.sub("", path.name)).stem.lower(), path, digest_whole_files)
    if (path / "config.json").is_file():
        return DirectorySource(hub_name or path.resolve().name.lower(), path, digest_whole_files)
    raise ModelConfigError(
        f"--target {where!r}: neither 'embedded', nor a .gguf file, nor a directory with a config.json, "
        "nor the ORG/NAME of a model on the hub"
    )
