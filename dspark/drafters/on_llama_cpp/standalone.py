"""Writes a temporary GGUF with exactly the tensors that a drafter reads, for a process without the target.

A drafter may be inside its target's GGUF, or *borrow* the target's embedding and LM head. llama.cpp loads every layer
of a file, and lets a drafter borrow only from a target that is loaded. So the temporary file leaves out the target's
layers, and includes the borrowed matrices.

Some quantisers fold a Hadamard rotation into the target's matrices. llama.cpp does not apply it to borrowed matrices,
and would draft noise. So the file gets unrotated copies of them, and is then needed in the target's process too.
"""

import shutil
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import gguf
import numpy as np

from dspark.drafters.on_llama_cpp.graph import EMBEDDING, LM_HEAD, LlamaDrafterGraph
from dspark.models.config import ModelConfigError
from dspark.models.files import hadamard
from dspark.models.files.gguf_container import GgufContainer
from dspark.models.files.gguf_target import GgufSource
from dspark.models.files.stored_tensor import NewerFormat, StoredTensor
from dspark.models.files.target_source import TargetSource
from dspark.models.files.tensor_names import OUTSIDE_LAYERS
from dspark.process.files.user_folders import user_folder
from dspark.targets.outline import SourceOutline, TargetOutline, is_tied

_ABANDONED_S = 3600
"""The age at which a temporary file is taken to be left over from a worker that was killed while loading."""
GgmlTensor = tuple[int, tuple[int, ...], np.ndarray]
"""A tensor's ggml type, its shape in numpy's order, and its bytes."""


def source_of(name: str, target: TargetOutline) -> str:
    """Return the name of the target's tensor that provides one of `LlamaDrafterGraph.borrowed_tensors`."""
    return EMBEDDING if is_tied(target) else name


def borrows_rotated_matrices(graph: LlamaDrafterGraph, target: TargetOutline | TargetSource) -> bool:
    """Return whether the drafter needs unrotated copies of the target's embedding or LM head."""
    file = target.file if isinstance(target, GgufSource) else getattr(target, "gguf", None)
    return bool(graph.borrowed_tensors) and file is not None and hadamard.is_rotated(file.container)


@contextmanager
def temporary_gguf(graph: LlamaDrafterGraph, target: TargetOutline) -> Iterator[Path]:
    """Write the GGUF, yield its path, and delete it afterwards. Raises ModelConfigError.

    It goes into the user's cache folder, because /tmp may be in RAM.
    """
    container = graph.file.container
    tensors = {name: _read_tensor(container, name) for name in container.tensors if graph.reads(name)}
    for name in graph.borrowed_tensors:
        tensors |= _read_from_target(name, target)
    if container.optional(f"{hadamard.PREFIX}tied_output", False):
        tensors[LM_HEAD] = tensors[EMBEDDING]  # see `_add_rotation`
    folder = user_folder("cache") / "llama.cpp"
    try:
        folder.mkdir(parents=True, exist_ok=True)
        for leftover in folder.glob("drafter-*"):
            with suppress(OSError):  # another worker may have been quicker
                if time.time() - leftover.stat().st_mtime > _ABANDONED_S:
                    shutil.rmtree(leftover)
        with tempfile.TemporaryDirectory(prefix="drafter-", dir=folder) as directory:
            path = Path(directory, graph.file.path.name.replace("-of-", "-"))  # unlike a split GGUF's name
            _write(path, graph, tensors)
            yield path
    except OSError as error:
        total_bytes = sum(data.nbytes for *_, data in tensors.values())
        raise ModelConfigError(
            f"the {graph.drafter_type.value} needs {total_bytes / 1e9:.1f} GB in {folder} while it loads "
            f"({error.strerror}): make room there, or set XDG_CACHE_HOME"
        ) from None


def _read_tensor(container: GgufContainer, name: str) -> GgmlTensor:
    tensor = container.tensors[name]
    return int(tensor.tensor_type), tuple(tensor.shape[::-1].tolist()), tensor.data


def _needs_conversion(container: GgufContainer, name: str) -> bool:
    """Return whether a target's matrix is rotated, or in a format that llama.cpp does not read."""
    if name not in container.tensors:
        return False
    ggml_type = int(container.tensors[name].tensor_type)
    return ggml_type in (NewerFormat.PQ2_0, NewerFormat.PTQ1_0) or name in hadamard.read(container)


def _as_fp16(matrix: StoredTensor) -> GgmlTensor:
    """Convert a matrix to fp16, with its scale applied and its rotation undone."""
    return gguf.GGMLQuantizationType.F16, matrix.shape, hadamard.as_unrotated_floats(matrix, np.float16)


def _read_from_target(name: str, target: TargetOutline) -> dict[str, GgmlTensor]:
    """Read a borrowed tensor from the target, together with its scale if it has one."""
    source_name = source_of(name, target)
    checkpoint_name = OUTSIDE_LAYERS[source_name]
    if isinstance(target, SourceOutline) and target.gguf is not None:
        target.fetch((source_name.removesuffix("weight"),))
        container = target.gguf.container
        if _needs_conversion(container, source_name):
            return {name: _as_fp16(dict(target.stored(frozenset({checkpoint_name})))[checkpoint_name])}
        name_pairs = ((name, source_name), (name.replace("weight", "scale"), source_name.replace("weight", "scale")))
        tensors = {
            drafter_name: _read_tensor(container, target_name)
            for drafter_name, target_name in name_pairs
            if target_name in container.tensors
        }
    else:
        stored = dict(target.stored(frozenset({checkpoint_name}))).get(checkpoint_name)
        # NVFP4 needs its separate scale applied. FP8 has been read as fp32, which would take twice the memory.
        if stored and (stored.factors is not None or stored.is_rounded_to_16_bits):
            return {name: _as_fp16(stored)}
        tensors = {name: (stored.kind, stored.shape, stored.data)} if stored else {}
    if name not in tensors:
        raise ModelConfigError(
            f"the drafter needs {source_name} of {target.name}, which lacks it: name its GGUF as --target"
        )
    return tensors


def _add_rotation(writer: gguf.GGUFWriter, container: GgufContainer, tensors: dict[str, GgmlTensor]) -> None:
    """Add the keys of the Hadamard rotation, if any of these tensors has it.

    llama.cpp refuses a list of rotated matrices that is empty or names a missing matrix. An MTP head's own matrices
    may all be unrotated, so a tied LM head is listed as a separate matrix.
    """
    keys = container.under(hadamard.PREFIX)
    rotated_names = [name for name in keys.get("weight_names", ()) if name in tensors]
    if keys.pop("tied_output", False):
        rotated_names.append(LM_HEAD)
        keys["version"] = 1  # version 2 would say that the LM head is tied, which it no longer is
    if not rotated_names:
        return
    for name, value in (keys | {"weight_names": rotated_names}).items():
        if value != []:  # the library cannot write an empty list
            key = hadamard.PREFIX + name
            writer.add_key_value(key, value, *container.types_of(key))


def _write(path: Path, graph: LlamaDrafterGraph, tensors: dict[str, GgmlTensor]) -> None:
    """Write the GGUF, without a tokenizer and without the per-layer embeddings that only the target reads."""
    container = graph.file.container
    prefix = f"{graph.architecture}."
    with closing(gguf.GGUFWriter(path, graph.architecture)) as writer:
        for key in container.keys_under(prefix):
            if not key.removeprefix(prefix).startswith(("ple.", "vocab_size")):
                writer.add_key_value(key, container.required(key), *container.types_of(key))
        _add_rotation(writer, container, tensors)
        writer.add_vocab_size(graph.vocab_size)
        writer.add_tokenizer_model("none")
        for name, (kind, shape, data) in tensors.items():
            # With bytes as the dtype, the writer would take `shape` for a shape in bytes. `kind` is the real type.
            writer.add_tensor_info(name, shape, np.dtype(np.float32), data.nbytes, kind)  # type: ignore[arg-type]
        writer.write_header_to_file()
        writer.write_kv_data_to_file()
        writer.write_ti_data_to_file()
    with path.open("ab") as file:
        for *_, data in tensors.values():
            file.write(bytes(-file.tell() % gguf.GGUF_DEFAULT_ALIGNMENT))
            file.write(np.ascontiguousarray(data).data)
