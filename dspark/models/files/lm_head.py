"""Decides whether a checkpoint whose config says `tie_word_embeddings` has an LM head of its own after all.

A fine-tune may train the head of a tied model, and keep the base's config.json. transformers then uses the stored head.
Other checkpoints store a mere copy of the embedding, which would only take memory.
"""

import numpy as np

from dspark.models.files import file_cache
from dspark.models.files.mapped_pages import read_once
from dspark.models.files.quantized_tensors import Located
from dspark.models.files.safetensors_file import FLOATS, RawTensor

_ROWS_PER_READ = 4096


def differs_from_embedding(head: Located, embedding: Located) -> bool:
    """Return whether a stored head has other values than the embedding. Each comes with its scales, if any."""
    if not head or not embedding:
        return bool(head)
    head_parts = [tensor for _, tensor in head.values()]
    embedding_parts = [tensor for _, tensor in embedding.values()]
    # A machine that has downloaded only the tensors that it needs may have zeros here. Two sample rows show that.
    head_weights = head_parts[0].data
    if not head_weights[len(head_weights) // 2].any() and not head_weights[len(head_weights) // 3].any():
        return False

    def compare() -> str:
        is_copy = len(head_parts) == len(embedding_parts) and all(
            map(_have_same_values, head_parts, embedding_parts, strict=True)
        )
        return "copy" if is_copy else "differs"

    files = sorted({file for file, _ in (*head.values(), *embedding.values())})
    return file_cache.cached("lm head 1", files, compare) == "differs"


def _have_same_values(first: RawTensor, second: RawTensor) -> bool:
    are_floats = {first.dtype, second.dtype} <= FLOATS
    if first.shape != second.shape or (first.dtype != second.dtype and not are_floats):
        return False
    for start in range(0, len(first.data), _ROWS_PER_READ):
        rows = range(start, min(start + _ROWS_PER_READ, len(first.data)))
        pieces = first.rows(rows), second.rows(rows)
        with read_once(*(piece.data for piece in pieces)):
            values = [piece.data if first.dtype == second.dtype else piece.flat_floats() for piece in pieces]
            if not np.array_equal(values[0], values[1]):
                return False
    return True
