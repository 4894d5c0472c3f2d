"""Maps the tensors of a checkpoint or a GGUF to the names that the engines use, which `shapes.py` lists.

Families and converters name the same matrix differently, and fuse some, such as q, k and v. So one tensor of a file
maps to one or more `Part`s. A *stem* is a tensor's name within its layer, without `.weight` or `.bias`.
"""

import re
from collections.abc import Callable, Mapping
from copy import replace
from functools import partial

import numpy as np

from dspark.models.config import DecoderConfig, DeltaNet, ModelConfigError
from dspark.models.files import expert_tensors
from dspark.models.files.stored_tensor import StackedTensors, StoredTensor, as_floats, from_floats
from dspark.native import portable_math

Part = Callable[[StoredTensor], StoredTensor]
"""A function that cuts one of the engines' tensors out of a file's tensor."""

_GGUF_LAYER = {
    "attn_norm": "input_layernorm",
    "ffn_norm": "post_attention_layernorm",
    "attn_q": "self_attn.q_proj",
    "attn_k": "self_attn.k_proj",
    "attn_v": "self_attn.v_proj",
    "attn_q_norm": "self_attn.q_norm",
    "attn_k_norm": "self_attn.k_norm",
    "attn_output": "self_attn.o_proj",
    "ffn_gate": "mlp.gate_proj",
    "ffn_up": "mlp.up_proj",
    "ffn_down": "mlp.down_proj",
    "attn_qkv": "self_attn.qkv_proj",
    "ffn_gate_inp": "mlp.router",
    "ffn_gate_inp_shexp": "mlp.shared_gate",
    **{f"ffn_{part}_exps": f"mlp.experts.{part}_proj" for part in ("gate", "up", "gate_up", "down")},
    **{f"ffn_{part}_shexp": f"mlp.{part}_proj" for part in ("gate", "up", "down")},
}
OUTSIDE_LAYERS = {
    "token_embd.weight": "model.embed_tokens.weight",
    "output_norm.weight": "model.norm.weight",
    "output.weight": "lm_head.weight",
}
_IN_LAYER = re.compile(r"(?:blk|model\.layers)\.(\d{1,9})\.(.+?)(?:\.(weight|bias))?")
_IN_WRAPPER = re.compile(r"(?:language_model\.model|model\.language_model)\.(.+)|(?:language_model\.)?(lm_head\..+)")
_KV_TENSORS = ("self_attn.k_proj", "self_attn.v_proj", "self_attn.k_norm")
"""The tensors that a layer does not need if it reuses an earlier layer's keys and values."""
_WITHOUT_GATE = "_without_gate"
"""A family with gated attention adds this to the name of its query projection if the gate is a tensor of its own."""
_ALL_ROWS = slice(None)


def unwrapped(name: str) -> str | None:
    """Return a multimodal model's tensor name without its prefix for the text model, or None for any other part."""
    match = _IN_WRAPPER.fullmatch(name)
    return match and (match[2] or f"model.{match[1]}")


def parts(name: str, config: DecoderConfig, renamed: Mapping[str, str]) -> dict[str, Part]:
    """Return the network's tensors that one tensor of a file holds.

    `renamed` maps the family's tensor names to the engines' names, both within a layer and outside the layers.
    """
    match = _IN_LAYER.fullmatch(name)
    if match is None or int(match[1]) >= config.layers or not (match[3] or match[2] in renamed):
        return {renamed.get(name, name): _rows(_ALL_ROWS)}
    layer = int(match[1])
    stem = renamed.get(match[2], match[2])
    suffix = match[3] or "weight"
    if stem.endswith(".bias"):
        stem, suffix = stem.rsplit(".", 1)
    if stem == "linear_attn.dt":  # a GGUF calls it a bias
        suffix = "weight"
    if stem in _KV_TENSORS and config.layer(layer).kv_source_layer != layer:  # the file has it, but nothing uses it
        return {}
    return {
        f"model.layers.{layer}.{part_name}.{suffix}": part for part_name, part in _split(stem, config, layer).items()
    }


def gguf_parts(name: str, config: DecoderConfig, renamed: Mapping[str, str]) -> dict[str, Part]:
    """Return what `parts` does, for a tensor of a GGUF."""
    parts_by_name = parts(name, config, {**OUTSIDE_LAYERS, **_GGUF_LAYER, **renamed})
    if config.hyper_connections:
        return {
            part_name: _flatten if part_name.endswith("norm.weight") else part
            for part_name, part in parts_by_name.items()
        }
    return parts_by_name


def _flatten(norm: StoredTensor) -> StoredTensor:
    """Return a norm's weights as one row. llama.cpp also takes a row for each residual stream."""
    return norm if len(norm.shape) == 1 else from_floats(as_floats(norm).reshape(-1))


def _split(stem: str, config: DecoderConfig, layer: int) -> dict[str, Part]:
    """Return the parts of a layer's tensor, by their stems. A tensor that fuses nothing is its own only part."""
    sizes = config.layer(layer)
    if config.delta_net and config.is_recurrent(layer) and (special_parts := _split_delta_net(stem, config.delta_net)):
        return {f"linear_attn.{name}": part for name, part in special_parts.items()}
    if special_parts := _split_qwen4(stem, config):
        return special_parts
    has_gate_rows = config.attention_gate and not stem.endswith(_WITHOUT_GATE)
    stem = stem.removesuffix(_WITHOUT_GATE)
    if stem == "self_attn.qkv_proj":
        key_start = config.heads * sizes.head_dim * (2 if has_gate_rows else 1)
        value_start = key_start + sizes.kv_heads * sizes.head_dim
        keys_and_values = {
            "self_attn.k_proj": _rows(slice(key_start, value_start)),
            "self_attn.v_proj": _rows(slice(value_start, None)),
        }
        return _split_queries(config, slice(key_start), has_gate_rows=has_gate_rows) | keys_and_values
    if stem == "self_attn.q_proj":
        return _split_queries(config, _ALL_ROWS, has_gate_rows=has_gate_rows)
    if stem == "mlp.gate_up_proj":
        width = sizes.intermediate_size
        return {"mlp.gate_proj": _rows(slice(width)), "mlp.up_proj": _rows(slice(width, None))}
    if stem == "mlp.shared_gate":
        return {stem: lambda row: replace(row, shape=row.shape[1:]) if row.shape[:1] == (1,) else row}
    if config.experts and stem.startswith("mlp.experts."):
        count = config.experts.count
        width = config.experts.width
        halves_by_layout = {
            "gate_up_proj": (slice(width), slice(width, None)),
            "alternating": (slice(0, None, 2), slice(1, None, 2)),
        }
        halves = halves_by_layout.get(stem.removeprefix("mlp.experts."))
        rows = {"mlp.experts.gate_proj": halves[0], "mlp.experts.up_proj": halves[1]} if halves else {stem: _ALL_ROWS}
        return {name: partial(expert_tensors.joined, count=count, outputs=outputs) for name, outputs in rows.items()}
    return {stem: _rows(_ALL_ROWS)}


def _split_queries(config: DecoderConfig, rows: slice, *, has_gate_rows: bool) -> dict[str, Part]:
    """Split the query projection. With `has_gate_rows`, each head's query rows are followed by its gate rows."""
    if not has_gate_rows:
        return {"self_attn.q_proj": _rows(rows)}
    heads = config.heads
    head_dim = config.head_dim

    def select_half(half_index: int, whole: StoredTensor) -> StoredTensor:
        queries_and_gates = whole.lazy_rows(rows)
        if len(queries_and_gates.shape) != 2 or queries_and_gates.shape[0] != 2 * heads * head_dim:
            # Rows for the queries alone would pass as queries and as gate.
            raise ModelConfigError(
                f"q_proj has shape {queries_and_gates.shape}, the config implies {2 * heads * head_dim} rows "
                "for queries and gate: fetch config and weights again"
            )

        def read_head(head: int) -> np.ndarray:
            first_row = (2 * head + half_index) * head_dim
            return queries_and_gates.storage[first_row : first_row + head_dim]

        factors = queries_and_gates.factors
        if factors is not None:
            factors = factors.reshape(heads, 2, head_dim)[:, half_index].reshape(-1)
        return replace(
            queries_and_gates,
            storage=StackedTensors(heads, head_dim, read_head),
            shape=(heads * head_dim, queries_and_gates.shape[1]),
            factors=factors,
        )

    return {"self_attn.q_proj": partial(select_half, 0), "self_attn.gate_proj": partial(select_half, 1)}


def _split_delta_net(stem: str, net: DeltaNet) -> dict[str, Part]:
    """Split or convert a tensor of a DeltaNet layer. The result is empty if it needs no change."""
    match stem.removeprefix("linear_attn."):
        case "self_attn.qkv_proj":
            return {"in_proj_qkv": _rows(_ALL_ROWS)}
        case "qkv_and_z":
            return {
                "in_proj_qkv": _rows(slice(net.channels)),
                "in_proj_z": _rows(slice(net.channels, None)),
            }
        case "b_and_a":
            return {
                "in_proj_b": _rows(slice(net.value_heads)),
                "in_proj_a": _rows(slice(net.value_heads, None)),
            }
        case "conv1d":
            return {"conv1d": _convert_conv_kernel}
        case "A_log":
            return {"decay": _convert_a_log_to_decay}
    return {}


def _split_qwen4(stem: str, config: DecoderConfig) -> dict[str, Part]:
    """Split or convert a tensor that only Qwen4 has. The result is empty if the tensor needs no change."""
    module, _, part = stem.rpartition(".")
    if config.hyper_connections and part == "down_inject":
        rank = config.hyper_connections.rank
        return {f"{module}.down": _rows(slice(rank)), f"{module}.inject": _rows(slice(rank, None))}
    if config.indexer and stem == "indexer.q_and_k":
        query_rows = config.indexer.heads * config.indexer.head_dim
        return {
            "indexer.q_proj": _rows(slice(query_rows)),
            "indexer.k_proj": _rows(slice(query_rows, None)),
        }
    return {stem: _convert_conv_kernel} if stem == "ngrams.conv1d" else {}


def _convert_conv_kernel(tensor: StoredTensor) -> StoredTensor:
    """Return a convolution kernel in fp32, without the dimension of size 1 that torch gives it."""
    shape = tensor.shape[::2] if tensor.shape[1:-1] == (1,) else tensor.shape
    return from_floats(as_floats(tensor).reshape(shape))


def _convert_a_log_to_decay(logarithms: StoredTensor) -> StoredTensor:
    rates = [portable_math.exp(logarithm) for logarithm in as_floats(logarithms).ravel().tolist()]
    with np.errstate(over="ignore"):
        return from_floats(-np.array(rates).astype(np.float32).reshape(logarithms.shape))


def _rows(rows: slice) -> Part:
    return lambda tensor: tensor.lazy_rows(rows)
