"""Lists the tensors that a `DecoderConfig` implies, and checks a checkpoint against them before it is loaded.

A *mixer* is the part of `HyperConnections` that replaces a layer norm. `config.py` has the formulas of all parts.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Protocol

from dspark.models.config import DecoderConfig, DeltaNet, ModelConfigError

EMBED = "embed_tokens.weight"
"""The target's embedding among the tensors of a drafter."""
HEAD = "lm_head.weight"
LAYER_EMBEDDING = "model.embed_tokens_per_layer.weight"
_ENDS = ("model.embed_tokens.weight", HEAD)
REMEDY = "fetch config and weights again"


class Shaped(Protocol):
    """A tensor of any library, or a tensor that is still in its file."""

    @property
    def shape(self) -> Sequence[int]: ...


def target_shapes(config: DecoderConfig) -> dict[str, tuple[int, ...]]:
    """Return the shape of every tensor of a checkpoint, by its Hugging Face name where families agree on that."""
    c = config
    d = config.hidden_size
    shapes = {f"model.layers.{i}.{name}": shape for i in range(c.layers) for name, shape in _layer_shapes(c, i).items()}
    shapes["model.embed_tokens.weight"] = (c.vocab_size, d)
    if c.hyper_connections:
        shapes |= _mixer_shapes(c, "model.head_mixer", injects=False)
    else:
        shapes["model.norm.weight"] = (d,)
    if width := c.layer_input_size:
        shapes[LAYER_EMBEDDING] = (c.vocab_size, c.layers * width)
        shapes["model.per_layer_model_projection.weight"] = (c.layers * width, d)
        shapes["model.per_layer_projection_norm.weight"] = (width,)
    return shapes if c.tied_embeddings else shapes | {"lm_head.weight": (c.vocab_size, d)}


def _add_name_suffixes(shapes: Mapping[str, tuple[int, ...]], biased: Iterable[str] = ()) -> dict[str, tuple[int, ...]]:
    biases = {f"{name}.bias": shapes[name][:1] for name in biased if name in shapes}
    return {f"{name}.weight": shape for name, shape in shapes.items()} | biases


def _layer_shapes(c: DecoderConfig, index: int) -> dict[str, tuple[int, ...]]:
    if c.hyper_connections:
        input_shapes = _mixer_shapes(c, "attention_mixer") | _mixer_shapes(c, "mlp_mixer")
    else:
        input_shapes = _add_name_suffixes(
            {"input_layernorm": (c.hidden_size,), "post_attention_layernorm": (c.hidden_size,)}
        )
    attention_shapes = _attention_shapes(c, index) | _indexer_shapes(c, index)
    return input_shapes | _ngram_shapes(c, index) | attention_shapes | _mlp_shapes(c, index) | _expert_shapes(c)


def _mixer_shapes(c: DecoderConfig, mixer: str, *, injects: bool = True) -> dict[str, tuple[int, ...]]:
    assert c.hyper_connections is not None
    width = c.residual_width
    rank = c.hyper_connections.rank
    shapes: dict[str, tuple[int, ...]] = {"norm": (width,), "down": (rank, width), "up": (width, rank)}
    if injects:
        shapes["inject"] = (c.hyper_connections.streams, width)
    return _add_name_suffixes({f"{mixer}.{name}": shape for name, shape in shapes.items()})


def _ngram_shapes(c: DecoderConfig, index: int) -> dict[str, tuple[int, ...]]:
    """Return the shapes of a layer's n-gram embedding, without its table, which `files.ngram_table` reads from disk."""
    if c.ngrams is None or c.ngrams.layer != index:
        return {}
    shapes: dict[str, tuple[int, ...]] = {
        "key_proj": (c.residual_width, c.ngrams.width),
        "value_proj": (c.hidden_size, c.ngrams.width),
        "conv1d": (c.residual_width, c.ngrams.convolution),
        **dict.fromkeys(("key_norm", "query_norm", "conv_norm"), (c.residual_width,)),
    }
    return _add_name_suffixes({f"ngrams.{name}": shape for name, shape in shapes.items()})


def _indexer_shapes(c: DecoderConfig, index: int) -> dict[str, tuple[int, ...]]:
    if c.indexer is None or c.is_recurrent(index):
        return {}
    head_dim = c.indexer.head_dim
    shapes: dict[str, tuple[int, ...]] = {
        "q_proj": (c.indexer.heads * head_dim, c.hidden_size),
        "k_proj": (head_dim, c.hidden_size),
        "q_norm": (head_dim,),
        "k_norm": (head_dim,),
    }
    return _add_name_suffixes({f"indexer.{name}": shape for name, shape in shapes.items()})


def _attention_shapes(c: DecoderConfig, index: int) -> dict[str, tuple[int, ...]]:
    d = c.hidden_size
    layer = c.layer(index)
    if c.delta_net and c.is_recurrent(index):
        return _delta_net_shapes(c.delta_net, d)
    q_rows = c.heads * layer.head_dim
    kv_rows = layer.kv_heads * layer.head_dim
    computes_kv = layer.kv_source_layer == index
    optional_shapes = {
        "self_attn.k_proj": computes_kv and (kv_rows, d),
        "self_attn.v_proj": computes_kv and not layer.values_from_keys and (kv_rows, d),
        "self_attn.q_norm": c.qk_norm and (layer.head_dim,),
        "self_attn.k_norm": c.qk_norm and computes_kv and (layer.head_dim,),
        "self_attn.gate_proj": c.attention_gate and (q_rows, d),
        "self_attn.sinks": c.sinks and (c.heads,),
        "attention_output_norm": c.output_norms and (d,),
    }
    shapes: dict[str, tuple[int, ...]] = {"self_attn.q_proj": (q_rows, d), "self_attn.o_proj": (d, q_rows)}
    biased = [f"self_attn.{part}_proj" for part in "qkv"] if c.qkv_bias else []
    if c.output_bias:
        biased.append("self_attn.o_proj")
    return _add_name_suffixes(shapes | {name: shape for name, shape in optional_shapes.items() if shape}, biased)


def _delta_net_shapes(net: DeltaNet, d: int) -> dict[str, tuple[int, ...]]:
    """Return the shapes of a Gated DeltaNet layer, for the hidden size `d`.

    `in_proj_z` gives the output gate, `in_proj_b` the update's strength, and `in_proj_a` the `a` in the state's decay
    exp(decay * softplus(a + dt)). So `decay` is Hugging Face's -exp(A_log).
    """
    value_width = net.value_heads * net.value_dim
    shapes: dict[str, tuple[int, ...]] = {
        "in_proj_qkv": (net.channels, d),
        "in_proj_z": (value_width, d),
        "in_proj_b": (net.value_heads, d),
        "in_proj_a": (net.value_heads, d),
        "conv1d": (net.channels, net.convolution),
        "decay": (net.value_heads,),
        "dt": (net.value_heads,),
        "norm": (net.value_dim,),
        "out_proj": (d, value_width),
    }
    return _add_name_suffixes({f"linear_attn.{name}": shape for name, shape in shapes.items()})


def _mlp_shapes(c: DecoderConfig, index: int) -> dict[str, tuple[int, ...]]:
    d = c.hidden_size
    shapes: dict[str, tuple[int, ...]] = {}
    if width := c.layer(index).intermediate_size:
        shapes |= {"mlp.gate_proj": (width, d), "mlp.up_proj": (width, d), "mlp.down_proj": (d, width)}
    if c.output_norms:
        shapes["mlp_output_norm"] = (d,)
    if width := c.layer_input_size:
        shapes |= {"per_layer_input_gate": (width, d), "per_layer_projection": (d, width)}
        shapes["post_per_layer_input_norm"] = (d,)
    if c.layer_scalars:
        shapes["layer_scalar"] = (1,)
    return _add_name_suffixes(shapes)


def _expert_shapes(c: DecoderConfig) -> dict[str, tuple[int, ...]]:
    """Return the shapes of a MoE layer. The matrices of all experts are stacked along their rows."""
    if (experts := c.experts) is None:
        return {}
    d = c.hidden_size
    stacked_rows = experts.count * experts.width
    shapes: dict[str, tuple[int, ...]] = {
        "mlp.router": (experts.count, d),
        "mlp.experts.gate_proj": (stacked_rows, d),
        "mlp.experts.up_proj": (stacked_rows, d),
        "mlp.experts.down_proj": (experts.count * d, experts.width),
    }
    biased = list(shapes) if experts.biases else []
    if experts.shared_gate:
        shapes["mlp.shared_gate"] = (d,)
    if experts.own_norms:
        shapes |= dict.fromkeys(
            ("router_norm", "experts_input_norm", "experts_output_norm", "shared_output_norm"), (d,)
        )
        shapes["mlp.expert_scales"] = (experts.count,)
    return _add_name_suffixes(shapes, biased)


def check_target(config: DecoderConfig, weights: Mapping[str, Shaped]) -> None:
    """Raise ModelConfigError for the first tensor that is missing, misshapen, or unexpected.

    An unexpected tensor, such as a bias or a further layer, would be ignored silently. Two redundant kinds are allowed:
    an LM head beside tied embeddings, and stored RoPE frequencies.
    """
    _check(target_shapes(config), weights)


def mtp_shapes(config: DecoderConfig) -> dict[str, tuple[int, ...]]:
    """Return the shapes of a one-layer MTP head, without embedding and LM head, which are usually the target's."""
    d = config.hidden_size
    shapes = target_shapes(config)
    join = _add_name_suffixes({"model.join": (d, 2 * d), "model.join_embedding_norm": (d,)})
    join["model.join_hidden_norm.weight"] = (config.residual_width,)
    return {name: shape for name, shape in shapes.items() if name not in _ENDS} | join


def check_mtp(config: DecoderConfig, weights: Mapping[str, Shaped]) -> None:
    """Check the tensors of an MTP head as `check_target` checks a target's."""
    embedding_and_head_shapes = {name: (config.vocab_size, config.hidden_size) for name in _ENDS if name in weights}
    try:
        _check(mtp_shapes(config) | embedding_and_head_shapes, weights)
    except ModelConfigError as error:
        raise ModelConfigError(f"the MTP head cannot be used, because {error}") from None


def _check(shapes: Mapping[str, tuple[int, ...]], weights: Mapping[str, Shaped]) -> None:
    for name, shape in shapes.items():
        if name not in weights:
            raise ModelConfigError(f"the checkpoint lacks the tensor {name}: {REMEDY}")
        if tuple(weights[name].shape) != shape:
            raise ModelConfigError(
                f"{name} has shape {tuple(weights[name].shape)}, the config implies {shape}: {REMEDY}"
            )
    for name in weights:
        if name not in shapes and name != "lm_head.weight" and not name.endswith("rotary_emb.inv_freq"):
            raise ModelConfigError(f"the checkpoint has the tensor {name}, which the config does not imply")
