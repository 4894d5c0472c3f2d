"""Presents the GGUF of a DSpark or DFlash drafter as a checkpoint, so that dspark's packed (CPU) engine can run it.

llama.cpp's converter renames the tensors, and changes no value or order of rows. So this module only maps the names
back and checks the shapes, and the matrices keep the file's quantisation. A drafter may predict only a subset of the
target's tokens, its *draft vocabulary*, which the tensor `DRAFT_IDS` lists.
"""

import math
from copy import replace
from functools import cached_property
from typing import NamedTuple

import gguf
import numpy as np

from dspark.drafters.blocks import gguf_config, shapes
from dspark.drafters.blocks.drafter_config import DrafterConfig
from dspark.drafters.blocks.gguf_config import DRAFT_IDS, FREQUENCY_DIVISORS
from dspark.drafters.blocks.stored_drafter import StoredDrafter
from dspark.models.config import ModelConfigError, add_path_to_errors
from dspark.models.files.gguf_container import GgufContainer, gguf_paths
from dspark.models.files.stored_tensor import StoredTensor, as_floats, check_format, from_floats
from dspark.models.shapes import EMBED, HEAD

_MARKOV_OUT = "markov_head.markov_w2.weight"
_TOP_LEVEL_NAMES = {
    EMBED: "token_embd.weight",
    HEAD: "output.weight",
    "fc.weight": "fc.weight",
    "hidden_norm.weight": "enc.output_norm.weight",
    "norm.weight": "output_norm.weight",
    "markov_head.markov_w1.weight": "markov_w1.weight",
    _MARKOV_OUT: "markov_w2.weight",
    "confidence_head.proj.weight": "conf_proj.weight",
    "confidence_head.proj.bias": "conf_proj.bias",
    "candidate_selector.hidden_projection.weight": "selector_hidden.weight",
    "candidate_selector.predecessor_codebook": "selector_predecessor.weight",
    "candidate_selector.successor_codebook": "selector_successor.weight",
}
"""The GGUF's name of each tensor, by the checkpoint's name."""
_LAYER_NAMES = {
    "input_layernorm.weight": "attn_norm.weight",
    "post_attention_layernorm.weight": "ffn_norm.weight",
    "self_attn.q_proj.weight": "attn_q.weight",
    "self_attn.k_proj.weight": "attn_k.weight",
    "self_attn.v_proj.weight": "attn_v.weight",
    "self_attn.o_proj.weight": "attn_output.weight",
    "self_attn.q_norm.weight": "attn_q_norm.weight",
    "self_attn.k_norm.weight": "attn_k_norm.weight",
    "mlp.gate_proj.weight": "ffn_gate.weight",
    "mlp.up_proj.weight": "ffn_up.weight",
    "mlp.down_proj.weight": "ffn_down.weight",
    "attention_conv.base_kernel": "attn_conv_base",
    "attention_conv.kernel_projection.weight": "attn_conv_proj.weight",
    "mlp_conv.base_kernel": "ffn_conv_base",
    "mlp_conv.kernel_projection.weight": "ffn_conv_proj.weight",
}
_GEMMA_LAYER_NAMES = _LAYER_NAMES | {
    "post_attention_layernorm.weight": "post_attention_norm.weight",
    "pre_feedforward_layernorm.weight": "ffn_norm.weight",
    "post_feedforward_layernorm.weight": "post_ffw_norm.weight",
    "layer_scalar": "layer_output_scale.weight",
}
_UNUSED_SCALES = (".input_scale", ".k_scale", ".v_scale")
"""The suffixes of static scales for activations and the KV cache, which dspark does not use."""


class _TensorSource(NamedTuple):
    """A tensor's name in the GGUF, and its shape in a checkpoint."""

    name: str
    shape: tuple[int, ...]


class GgufDrafter(StoredDrafter):
    """A drafter's GGUF. Raises ModelConfigError unless the file has exactly the tensors that its metadata implies.

    The constructor needs only the header, so it also checks a file that has not been downloaded.
    """

    def __init__(self, container: GgufContainer, target_layer_ids: tuple[int, ...], vocab_size: int) -> None:
        self.directory = container.path
        self.files = gguf_paths(container.path)
        self._container = container
        with add_path_to_errors(container.path):
            self.config = gguf_config.read(container, target_layer_ids, vocab_size)
            self._sources = _list_sources(self.config, container)
            self._check_tensors()

    @cached_property
    def draft_ids(self) -> np.ndarray:  # type: ignore[override, unused-ignore]
        """The target's id of each draft id, in increasing order. Raises ModelConfigError."""
        ids = np.sort(self._stored_ids())
        with add_path_to_errors(self.directory):
            return shapes.draft_ids(self.config, ids - np.arange(len(ids)))

    def tensors(self) -> dict[str, StoredTensor]:
        tensors = {name: self._read_tensor(source) for name, source in self._sources.items()}
        ids = self._stored_ids()
        if (np.diff(ids) < 0).any():  # llama.cpp takes the draft vocabulary in any order
            order = np.argsort(ids)
            for name in tensors.keys() & {HEAD, _MARKOV_OUT}:
                tensors[name] = replace(tensors[name], storage=tensors[name].data[order])
        return tensors

    def _stored_ids(self) -> np.ndarray:
        tensor = self._container.tensors.get(DRAFT_IDS)
        return np.arange(self.config.vocab_size) if tensor is None else np.asarray(tensor.data, np.int64)

    def _read_tensor(self, source: _TensorSource) -> StoredTensor:
        tensor = self._container.stored(source.name)
        if len(source.shape) != 2 or source.shape[0] == 1:  # The GGUF may store it with fewer dimensions.
            return from_floats(as_floats(tensor).reshape(source.shape))
        if (scale_name := self._find_scale_name(source.name)) is None:
            return tensor
        factor = as_floats(self._container.stored(scale_name)).item()
        return replace(tensor, factors=np.full(source.shape[0], factor, np.float32))

    def _find_scale_name(self, matrix_name: str) -> str | None:
        """Return the name of the single factor that goes with a matrix in NVFP4, if it has one."""
        tensors = self._container.tensors
        scale_name = matrix_name.removesuffix("weight") + "scale"
        is_nvfp4 = tensors[matrix_name].tensor_type == gguf.GGMLQuantizationType.NVFP4
        return scale_name if is_nvfp4 and scale_name in tensors and tensors[scale_name].n_elements == 1 else None

    def _check_tensors(self) -> None:
        tensors = self._container.tensors
        known_names = {DRAFT_IDS, FREQUENCY_DIVISORS}
        for name, shape in self._sources.values():
            if name not in tensors:
                raise ModelConfigError(f"the drafter lacks the tensor {name}: fetch it again")
            stored_shape = tuple(tensors[name].shape[::-1].tolist())
            if _without_leading_ones(stored_shape) != _without_leading_ones(shape):
                raise ModelConfigError(
                    f"{name} has shape {stored_shape}, and the metadata implies {shape}: fetch the drafter again"
                )
            check_format(name, int(tensors[name].tensor_type))
            known_names |= {name, self._find_scale_name(name) or name}
        for name in tensors:
            if name not in known_names and not name.endswith(_UNUSED_SCALES):
                raise ModelConfigError(f"the tensor {name} is not supported")
        ids = tensors.get(DRAFT_IDS)
        if ids is not None and (ids.data.ndim != 1 or ids.data.dtype.kind != "i"):
            raise ModelConfigError(f"{DRAFT_IDS} is no list of token ids: fetch the drafter again")


def gguf_name(name: str, config: DrafterConfig) -> str:
    """Return the name that llama.cpp's converter gives a tensor of a checkpoint."""
    if not name.startswith("layers."):
        return _TOP_LEVEL_NAMES[name]
    _, layer, part = name.split(".", 2)
    return f"blk.{layer}.{(_GEMMA_LAYER_NAMES if config.gemma else _LAYER_NAMES)[part]}"


def _list_sources(config: DrafterConfig, container: GgufContainer) -> dict[str, _TensorSource]:
    """Return the tensors that the file must have, by the checkpoint's names. The rest come from the target."""
    required_shapes = shapes.drafter_shapes(config)
    if _TOP_LEVEL_NAMES[EMBED] in container.tensors:
        required_shapes[EMBED] = (config.vocab_size, config.hidden_size)
    if _TOP_LEVEL_NAMES[HEAD] not in container.tensors and config.draft_vocab_size == config.vocab_size:
        del required_shapes[HEAD]
    return {name: _TensorSource(gguf_name(name, config), shape) for name, shape in required_shapes.items()}


def _without_leading_ones(shape: tuple[int, ...]) -> tuple[int, ...]:
    """Return a shape as llama.cpp's quantiser writes it, which makes a vector of a matrix with one row."""
    return shape[-1:] if math.prod(shape[:-1]) == 1 else shape
