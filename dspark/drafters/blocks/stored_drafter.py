"""Reads the checkpoint directory of a DSpark or DFlash drafter: its config, its tensors and its vocabulary map.

A drafter may predict only a subset of the target's tokens, by *draft ids*. The tensors `d2t` (draft to target) and
`t2d` map between the two. A checkpoint usually lacks the embedding, and sometimes the LM head, and *borrows* them from
the target. A `TargetOutline` gives those tensors without loading the rest of the target.
"""

from copy import replace
from pathlib import Path

from dspark.drafters import unknown
from dspark.drafters.blocks import drafter_config
from dspark.drafters.blocks.drafter_config import DrafterConfig
from dspark.drafters.blocks.shapes import draft_ids, unused_tensors
from dspark.models.config import ModelConfigError, TargetSizes, add_path_to_errors
from dspark.models.files import safetensors_file
from dspark.models.files.stored_tensor import StoredTensor, as_floats, from_floats
from dspark.models.files.weight_files import listed_weights
from dspark.models.shapes import EMBED, HEAD
from dspark.targets.outline import TargetOutline, is_tied

_TARGET_EMBEDDING = "model.embed_tokens.weight"
_TOKEN_MAPS = frozenset({"d2t", "t2d"})


class StoredDrafter:
    """A drafter's checkpoint on disk. Raises ModelConfigError if the directory holds no drafter.

    `draft_ids` maps each draft id to a target id, in increasing order. The file stores it as the offsets `d2t`.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.config = drafter_config.read(directory)
        self.files = [directory / name for name in listed_weights(directory)]
        for file in self.files:
            if not file.is_file():
                raise ModelConfigError(f"{directory} has no {file.name}")
        maps = (safetensors_file.integers(file, "d2t") for file in self.files)
        with add_path_to_errors(directory):
            self.draft_ids = draft_ids(self.config, next((offsets for offsets in maps if offsets is not None), None))

    def tensors(self) -> dict[str, StoredTensor]:
        """Return the checkpoint's own tensors, with `norm_offset` added. Raises ModelConfigError for an unknown one."""
        tensors = {
            name.replace("_codebook.weight", "_codebook"): tensor  # Both spellings occur in checkpoints.
            for file in self.files
            for name, tensor in safetensors_file.stored(file, frozenset(safetensors_file.names(file)) - _TOKEN_MAPS)
        }
        with add_path_to_errors(self.directory):
            unknown.refuse_tensors(unused_tensors(self.config, tensors))
        if offset := self.config.norm_offset:
            norms = {name: tensor for name, tensor in tensors.items() if name.endswith("norm.weight")}
            tensors |= {name: from_floats(as_floats(norm).reshape(norm.shape) + offset) for name, norm in norms.items()}
        return tensors

    def config_for_target(self, source: TargetOutline) -> DrafterConfig:
        """Return the config for the target `source`, with Gemma's embedding scale if that embedding is borrowed."""
        if is_gemma(source) and self.config.scales_like_target and EMBED not in self.tensors():
            return replace(self.config, embedding_scale=source.config.hidden_size**0.5)
        return self.config

    def with_embedding(self, source: TargetOutline) -> dict[str, StoredTensor]:
        """Return all weights, with the target's embedding and LM head unless the checkpoint has its own."""
        return self.tensors() | {
            draft_name: _read_target_tensor(source, name) for draft_name, name in self.borrowed(source).items()
        }

    def borrowed(self, source: TargetOutline) -> dict[str, str]:
        """Map the name of each tensor that is borrowed from the target to its name there."""
        has_full_vocabulary = self.config.draft_vocab_size == self.config.vocab_size
        borrowable_names = {EMBED, HEAD} if has_full_vocabulary else {EMBED}
        return {
            draft_name: name_in_target(draft_name, source)
            for draft_name in sorted(borrowable_names - self.tensors().keys())
        }


def is_gemma(source: TargetOutline) -> bool:
    """Return whether the target multiplies its embedding by sqrt(hidden_size)."""
    target = source.config
    return target.gemma if isinstance(target, TargetSizes) else target.embedding_scale == target.hidden_size**0.5


def name_in_target(draft_name: str, source: TargetOutline) -> str:
    """Return the target's name of the drafter's LM head or embedding. A tied target's head is its embedding."""
    return HEAD if draft_name == HEAD and not is_tied(source) else _TARGET_EMBEDDING


def target_embedding(source: TargetOutline) -> StoredTensor:
    return _read_target_tensor(source, _TARGET_EMBEDDING)


def target_head(source: TargetOutline) -> StoredTensor:
    return _read_target_tensor(source, name_in_target(HEAD, source))


def _read_target_tensor(source: TargetOutline, name: str) -> StoredTensor:
    tensor = dict(source.stored(frozenset({name}))).get(name)
    if tensor is None:
        raise ModelConfigError(f"the target {source.name} has no tensor {name}, and the drafter brings none")
    return tensor
