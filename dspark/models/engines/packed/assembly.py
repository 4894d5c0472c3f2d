"""Builds the C structure `network` (`native/step/step.h`), from which the packed engine's CPU kernels run a model.

Matrices are *packed*: they keep their number format, and are reordered into *panels*, the kernels' interleaved SIMD
layout. Vectors become fp32. The three tables below map a field of the C structure to a tensor's name within a layer. If
a model lacks the tensor, the field stays empty.
"""

import ctypes
from collections.abc import Mapping

import numpy as np
from msgspec import Struct

from dspark.models.config import DecoderConfig, IndexerConfig, NgramConfig
from dspark.models.engines.packed.rotations import PackedRopeTables
from dspark.models.engines.packed.weights import Panels, interleave_rope_pairs
from dspark.models.files.stored_tensor import StoredTensor, as_floats
from dspark.models.shapes import LAYER_EMBEDDING
from dspark.native.step_library import DecoderLayer, DeltaSizes, Matrix, Network, SparseSizes, StreamMixer, padded

_MLP = {"gate": "gate_proj", "up": "up_proj", "down": "down_proj"}
_MATRICES = {
    "q": "self_attn.q_proj",
    "k": "self_attn.k_proj",
    "v": "self_attn.v_proj",
    "out": "self_attn.o_proj",
    "attention_gate": "self_attn.gate_proj",
    **{field: f"mlp.{name}" for field, name in _MLP.items()},
    "per_layer_gate": "per_layer_input_gate",
    "per_layer_out": "per_layer_projection",
}
_VECTORS = {
    "input_norm": "input_layernorm",
    "ffn_norm": "post_attention_layernorm",
    "attention_output_norm": "attention_output_norm",
    "ffn_output_norm": "mlp_output_norm",
    "sinks": "self_attn.sinks",
    "per_layer_norm": "post_per_layer_input_norm",
}
_EXPERT_VECTORS = {
    "input_norm": "experts_input_norm",
    "scales": "mlp.expert_scales",
    "output_norm": "experts_output_norm",
    "shared_norm": "shared_output_norm",
    "shared_gate": "mlp.shared_gate",
}
"""The vectors of an MoE layer."""
_MTP_PROJECTION = "model.join.weight"
"""The input projection of an MTP head, which joins a token's embedding with the target's hidden state."""


class CheckpointTensorNames(Struct, frozen=True):
    """The names of a checkpoint's tensors. With tied embeddings, `head` equals `embedding`.

    A network with several residual streams has no final norm, and ignores `norm`.
    """

    layers: str
    embedding: str
    norm: str
    head: str


class NetworkBuilder:
    """The builder of a network, which also owns the memory that the network points to.

    `int8_matrices` names the matrices whose input activations may have 8 bits instead of 16. A name is a field of the C
    structure, or "head", "mixer", "ngrams" or "indexer". `stored` holds the checkpoint's tensors.
    """

    def __init__(
        self, config: DecoderConfig, stored: Mapping[str, StoredTensor], panels: Panels, int8_matrices: frozenset[str]
    ) -> None:
        self._config = config
        self._stored = stored
        self._panels = panels
        self._int8_matrices = int8_matrices
        self._keep_alive: list[object] = []
        self.rotations = PackedRopeTables()

    def forget_file(self) -> None:
        self._stored = {}

    def build(self, names: CheckpointTensorNames, positions: int, rings: bool = False) -> Network:
        """Build the network. Its vocabulary size is the number of rows of the LM head.

        `positions` is the maximum context length. With `rings`, sliding-window layers keep their KV in ring buffers.
        """
        config = self._config
        layers = (DecoderLayer * config.layers)()
        self._keep_alive.append(layers)
        network = Network(layers=layers, layer_count=config.layers, max_positions=positions)
        rope = window_rope = self.rotations.add(
            config.rotated_numbers, config.rope_theta, config.rope_scaling, positions
        )
        if config.window_rope_theta and config.windows:
            head_dim = config.window_heads[1] if config.window_heads else config.head_dim
            window_rope = self.rotations.add(head_dim, config.window_rope_theta, None, positions)
        # The sums so far, which are the next layer's offsets in the KV cache. Ring buffers are counted separately.
        kv_heads_by_in_ring = [0, 0]
        kv_elements_by_in_ring = [0, 0]
        for index, layer in enumerate(layers):
            self._fill_layer(layer, index, f"{names.layers}{index}.")
            if index not in config.unrotated_layers:
                layer.cosine, layer.sine, layer.rotary_dim = window_rope if layer.window else rope
            layer.bidirectional_images = config.image_attention == "all_layers" or (
                config.image_attention == "window_layers" and layer.window > 0
            )
            layer.in_ring = rings and layer.window > 0
            if (kv_source_layer := config.layer(index).kv_source_layer) != index:
                layer.kv_head_offset = layers[kv_source_layer].kv_head_offset
                layer.kv_element_offset = layers[kv_source_layer].kv_element_offset
            else:
                layer.kv_head_offset = kv_heads_by_in_ring[layer.in_ring]
                layer.kv_element_offset = kv_elements_by_in_ring[layer.in_ring]
                kv_heads_by_in_ring[layer.in_ring] += layer.kv_heads
                kv_elements_by_in_ring[layer.in_ring] += layer.kv_heads * layer.head_dim
        network.full_kv_heads, network.ring_kv_heads = kv_heads_by_in_ring
        network.full_kv_elements, network.ring_kv_elements = kv_elements_by_in_ring
        self._fill_embedding_and_head(network, names)
        for field in ("heads", "gelu", "embedding_scale", "residual_scale", "logit_scale", "logit_cap"):
            setattr(network, field, getattr(config, field))
        network.hidden_size = config.hidden_size
        network.epsilon = config.rms_eps
        network.output_norm_epsilon = config.output_norm_eps or config.rms_eps
        network.embedding_norm = self._store_fp32_copy(np.ones(config.hidden_size)) if config.embedding_norm else None
        if experts := config.experts:
            network.expert_count = experts.count
            network.active_experts = experts.active
            network.softmax_of_all = experts.softmax_of_all
            network.swiglu_limit = experts.limit
        if delta_net := config.delta_net:
            heads = (delta_net.key_heads, delta_net.value_heads, delta_net.key_dim, delta_net.value_dim)
            network.delta = DeltaSizes(
                len(delta_net.layers), *heads, delta_net.convolution, delta_net.tiled, delta_net.sigmoid_gate
            )
        if config.ngrams:
            self._fill_ngrams(network, config.ngrams, f"{names.layers}{config.ngrams.layer}.ngrams.")
        if config.indexer:
            self._fill_indexers(network, config.indexer, names.layers)
        return network

    def vector(self, name: str, head_dim: int = 0) -> int:
        """Return the address of an fp32 copy of a vector, which lives as long as this object.

        With `head_dim`, the elements of each head are reordered into RoPE pairs.
        """
        tensor = self._stored[name]
        value = as_floats(tensor).reshape(-1)
        if head_dim and not tensor.paired:
            value = interleave_rope_pairs(value, head_dim, self._config.rotary_dim)
        return self._store_fp32_copy(value)

    def _store_fp32_copy(self, values: np.ndarray) -> int:
        """Keep an fp32 copy alive, and return its address. It is padded with zeros to whole panels."""
        padded_copy = np.zeros(padded(values.size), np.float32)
        padded_copy[: values.size] = values.reshape(-1)
        self._keep_alive.append(padded_copy)
        return int(padded_copy.ctypes.data)

    def _fill_embedding_and_head(self, network: Network, names: CheckpointTensorNames) -> None:
        if connections := self._config.hyper_connections:
            network.stream_count = connections.streams
        if names.head not in self._stored:  # of several pipeline stages, only the last has these tensors
            return
        if connections:
            network.last_mixer = self._build_mixer("model.head_mixer")
        else:
            network.norm = self.vector(names.norm)
        network.lm_head = self._pack(names.head, narrow="head" in self._int8_matrices)
        network.vocab_size = network.lm_head.out_features
        network.embedding = network.lm_head if names.head == names.embedding else self._pack(names.embedding)
        if _MTP_PROJECTION in self._stored:
            network.mtp_projection = self._panels.matrix(_MTP_PROJECTION)
            network.mtp_embedding_norm = self.vector("model.join_embedding_norm.weight")
            network.mtp_hidden_norm = self.vector("model.join_hidden_norm.weight")
        if self._config.layer_input_size:
            network.per_layer_embedding = self._panels.matrix(LAYER_EMBEDDING)
            network.per_layer_projection = self._panels.matrix("model.per_layer_model_projection.weight")
            network.per_layer_inputs_norm = self.vector("model.per_layer_projection_norm.weight")

    def _fill_layer(self, layer: DecoderLayer, index: int, prefix: str) -> None:
        config = self._config
        sizes = self._config.layer(index)
        for field in ("window", "kv_heads", "head_dim", "query_scale"):
            setattr(layer, field, getattr(sizes, field))
        self._fill_vectors(layer, prefix, _VECTORS)
        self._fill_vectors(layer, prefix, {name: f"self_attn.{name}" for name in ("q_norm", "k_norm")}, sizes.head_dim)
        if config.weightless_qk_norm:
            layer.q_norm = layer.k_norm = self._store_fp32_copy(np.ones(sizes.head_dim))
        layer.v_norm = self._store_fp32_copy(np.ones(sizes.head_dim)) if config.value_norm else None
        scalar_name = f"{prefix}layer_scalar.weight"
        layer.output_scale = as_floats(self._stored[scalar_name]).item() if config.layer_scalars else 1
        for field, name in _MATRICES.items():
            if f"{prefix}{name}.weight" in self._stored:
                heads = {"q": config.heads, "k": sizes.kv_heads}.get(field, 0)
                setattr(layer, field, self._pack_linear(prefix + name, field, heads))
        if config.hyper_connections:
            layer.attention_mixer = self._build_mixer(f"{prefix}attention_mixer")
            layer.ffn_mixer = self._build_mixer(f"{prefix}mlp_mixer")
        if config.delta_net and config.is_recurrent(index):
            self._fill_delta_net(layer, config.delta_net.layers.index(index), f"{prefix}linear_attn.")
        if config.experts:
            experts = layer.experts
            experts.router_norm = experts.input_norm = layer.ffn_norm
            self._fill_vectors(experts, prefix, _EXPERT_VECTORS)
            if config.experts.own_norms:
                weight = as_floats(self._stored[f"{prefix}router_norm.weight"])
                experts.router_norm = self._store_fp32_copy(weight * config.hidden_size**-0.5)
            experts.router = self._pack_linear(f"{prefix}mlp.router", "router")
            for field, name in _MLP.items():
                setattr(experts, field, self._pack_linear(f"{prefix}mlp.experts.{name}", field))

    def _fill_delta_net(self, layer: DecoderLayer, cache_index: int, prefix: str) -> None:
        delta = layer.delta
        for field in ("qkv", "z", "b", "a"):
            setattr(delta, field, self._pack_linear(f"{prefix}in_proj_{field}", field))
        self._fill_vectors(delta, prefix, {name: name for name in ("decay", "dt", "norm")})
        delta.convolution = self._store_fp32_copy(as_floats(self._stored[f"{prefix}conv1d.weight"]).T)
        delta.cache_index = cache_index
        layer.out = self._pack_linear(f"{prefix}out_proj", "out")
        if rotation := self._stored[f"{prefix}out_proj.weight"].rotation:
            delta.groups_value_heads = rotation.groups_value_heads

    def _build_mixer(self, name: str) -> StreamMixer:
        """Build a mixer from tensors that `mixers.rearranged` has put into the order of step.h."""
        mixer = StreamMixer(self._pack_linear(f"{name}.down", "mixer"), self._pack_linear(f"{name}.up", "mixer"))
        self._fill_vectors(mixer, f"{name}.", {"norm": "norm", "inject": "inject"})
        return mixer

    def _fill_ngrams(self, network: Network, sizes: NgramConfig, prefix: str) -> None:
        ngrams = network.ngrams
        ngrams.key = self._pack_linear(f"{prefix}key_proj", "ngrams")
        ngrams.value = self._pack_linear(f"{prefix}value_proj", "ngrams")
        norms = {"key_norm": "key_norm", "query_norm": "query_norm", "convolution_norm": "conv_norm"}
        self._fill_vectors(ngrams, prefix, norms)
        ngrams.convolution = self._store_fp32_copy(as_floats(self._stored[f"{prefix}conv1d.weight"]).T)
        ngrams.layer = sizes.layer
        ngrams.kernel_size = sizes.convolution
        ngrams.dilation = sizes.size

    def _fill_indexers(self, network: Network, sizes: IndexerConfig, layers_prefix: str) -> None:
        indices = [index for index in range(self._config.layers) if not self._config.is_recurrent(index)]
        network.sparse = SparseSizes(len(indices), sizes.heads, sizes.head_dim, sizes.block_tokens, sizes.budget_blocks)
        for number, index in enumerate(indices):
            prefix = f"{layers_prefix}{index}.indexer."
            indexer = network.layers[index].indexer
            indexer.q = self._pack_linear(f"{prefix}q_proj", "indexer", sizes.heads)
            indexer.k = self._pack_linear(f"{prefix}k_proj", "indexer", 1)
            self._fill_vectors(indexer, prefix, {"q_norm": "q_norm", "k_norm": "k_norm"}, sizes.head_dim)
            indexer.cache_index = number

    def _fill_vectors(
        self, structure: ctypes.Structure, prefix: str, names: Mapping[str, str], head_dim: int = 0
    ) -> None:
        for field, name in names.items():
            if f"{prefix}{name}.weight" in self._stored:
                setattr(structure, field, self.vector(f"{prefix}{name}.weight", head_dim))

    def _pack_linear(self, name: str, field: str, heads: int = 0) -> Matrix:
        matrix = self._pack(f"{name}.weight", heads, narrow=field in self._int8_matrices)
        if f"{name}.bias" in self._stored:
            matrix.bias = self.vector(f"{name}.bias", heads and matrix.out_features // heads)
        return matrix

    def _pack(self, name: str, heads: int = 0, *, narrow: bool = False) -> Matrix:
        """Pack a matrix, and attach its Hadamard rotation if it has one."""
        matrix = self._panels.matrix(name, heads, narrow, self._config.rotary_dim)
        if rotation := self._stored[name].rotation:
            self._keep_alive.append(rotation.signs)
            matrix.hadamard_block_size = rotation.block_size
            matrix.hadamard_signs = rotation.signs.ctypes.data
        return matrix
