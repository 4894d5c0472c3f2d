"""A GGUF with all that a drafter reads and no more, for a process that has not loaded its target.

llama.cpp loads every layer of a file, and lends a drafter only the matrices of a target that it has loaded.
"""

from __future__ import annotations

import os
import shutil
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import gguf
import numpy as np

from dspark.drafters.on_llama_cpp.graph import EMBEDDING, Graph
from dspark.models.config import ModelConfigError
from dspark.models.files.gguf_container import GgufContainer
from dspark.models.files.tensor_names import OUTSIDE_LAYERS
from dspark.targets.outline import SourceOutline, TargetOutline, is_tied

_LEFT_S = 3600
"""A copy of this age is of a worker that was ended while it loaded."""
Tensor = tuple[int, tuple[int, ...], np.ndarray]
"""Its format, its shape with the rows first, and its bytes."""


def source_of(name: str, target: TargetOutline) -> str:
    """The target's tensor that stands for one of `Graph.lacks`."""
    return EMBEDDING if is_tied(target) else name


@contextmanager
def written(graph: Graph, target: TargetOutline) -> Iterator[Path]:
    """For the block's duration, in the cache, since /tmp may be memory. Raises ModelConfigError."""
    container = graph.file.container
    tensors = {name: _raw(container, name) for name in container.tensors if graph.owns(name)}
    for name in graph.lacks:
        tensors |= _of_target(name, target)
    folder = Path(os.path.expanduser(os.environ.get("XDG_CACHE_HOME") or "~/.cache"), "dspark", "llama.cpp")
    try:
        folder.mkdir(parents=True, exist_ok=True)
        for left in folder.glob("drafter-*"):
            with suppress(OSError):  # another worker may have been quicker
                if time.time() - left.stat().st_mtime > _LEFT_S:
                    shutil.rmtree(left)
        with tempfile.TemporaryDirectory(prefix="drafter-", dir=folder) as directory:
            _write(path := Path(directory, graph.file.path.name.replace("-of-", "-")), graph, tensors)
            yield path
    except OSError as error:
        size = sum(data.nbytes for *_, data in tensors.values())
        raise ModelConfigError(
            f"the {graph.form.value} needs {size / 1e9:.1f} GB in {folder} while it loads ({error.strerror}): make "
            "room there, or set XDG_CACHE_HOME"
        ) from None


def _raw(container: GgufContainer, name: str) -> Tensor:
    tensor = container.tensors[name]
    return int(tensor.tensor_type), tuple(tensor.shape[::-1].tolist()), tensor.data


def _of_target(name: str, target: TargetOutline) -> dict[str, Tensor]:
    source = source_of(name, target)
    if isinstance(target, SourceOutline) and target.gguf is not None:
        target.fetch((source.removesuffix("weight"),))
        own = target.gguf.container
        pairs = ((name, source), (name.replace("weight", "scale"), source.replace("weight", "scale")))
        found = {new: _raw(own, old) for new, old in pairs if old in own.tensors}
    else:
        one = dict(target.stored(frozenset({OUTSIDE_LAYERS[source]}))).get(OUTSIDE_LAYERS[source])
        found = {name: (one.kind, one.shape, one.data)} if one else {}
    if name not in found:
        raise ModelConfigError(
            f"the drafter needs {source} of {target.name}, which lacks it: name its GGUF as --target"
        )
    return found


def _write(path: Path, graph: Graph, tensors: dict[str, Tensor]) -> None:
    """Without a tokenizer, and without the tables that only the target's layers look tokens up in."""
    container = graph.file.container
    prefix = f"{graph.architecture}."
    with closing(gguf.GGUFWriter(path, graph.architecture)) as writer:
        for key in container.keys_under(prefix):
            if not key.removeprefix(prefix).startswith(("ple.", "vocab_size")):
                writer.add_key_value(key, container.required(key), *container.types_of(key))
        writer.add_vocab_size(graph.vocab_size)
        writer.add_tokenizer_model("none")
        for name, (kind, shape, data) in tensors.items():
            writer.add_tensor_info(name, shape, np.dtype(np.float32), data.nbytes, kind)  # type: ignore[arg-type]
        writer.write_header_to_file()
        writer.write_kv_data_to_file()
        writer.write_ti_data_to_file()
    with path.open("ab") as file:
        for *_, data in tensors.values():
            file.write(bytes(-file.tell() % gguf.GGUF_DEFAULT_ALIGNMENT))
            file.write(np.ascontiguousarray(data).data)
