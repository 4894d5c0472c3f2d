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
_EMBEDDING_AND_HEAD = ("model.embed_tokens.weight", HEAD)
REMEDY = "fetch config and weights again"


class Shaped(Protocol):
    """A tensor of any library, or a tensor that is still in its file."""

    @property
    def shape(self) -> Sequence[int]: ...


def target_shapes(config: DecoderConfig) -> dict[str, tuple[int, ...]]:
    """Return the shape of every tensor of a checkpoint, by its Hugging Face name where families agree on that."""
    hidden = config.hidden_size
    shapes: dict[str, tuple[int, ...]] = {}
    for index in range(config.layers):
        shapes |= {f"model.layers.{index}.{name}": shape for name, shape in _layer_shapes(config, index).items()}
    shapes["model.embed_tokens.weight"] = (config.vocab_size, hidden)
    if config.hyper_connections:
        shapes |= _mixer_shapes(config, "model.head_mixer", injects=False)
    else:
        shapes["model.norm.weight"] = (hidden,)
    if width := config.layer_input_size:
        shapes[LAYER_EMBEDDING] = (config.vocab_size, config.layers * width)
        shapes["model.per_layer_model_projection.weight"] = (config.layers * width, hidden)
        shapes["model.per_layer_projection_norm.weight"] = (width,)
    return shapes if config.tied_embeddings else shapes | {"lm_head.weight": (config.vocab_size, hidden)}


def _add_name_suffixes(shapes: Mapping[str, tuple[int, ...]], biased: Iterable[str] = ()) -> dict[str, tuple[int, ...]]:
    biases = {f"{name}.bias": shapes[name][:1] for name in biased if name in shapes}
    return {f"{name}.weight": shape for name, shape in shapes.items()} | biases


def _layer_shapes(config: DecoderConfig, index: int) -> dict[str, tuple[int, ...]]:
    if config.hyper_connections:
        input_shapes = _mixer_shapes(config, "attention_mixer") | _mixer_shapes(config, "mlp_mixer")
    else:
        norms = dict.fromkeys(("input_layernorm", "post_attention_layernorm"), (config.hidden_size,))
        input_shapes = _add_name_suffixes(norms)
    attention_shapes = _attention_shapes(config, index) | _indexer_shapes(config, index)
    feed_forward_shapes = _mlp_shapes(config, index) | _expert_shapes(config)
    return input_shapes | _ngram_shapes(config, index) | attention_shapes | feed_forward_shapes


def _mixer_shapes(config: DecoderConfig, mixer: str, *, injects: bool = True) -> dict[str, tuple[int, ...]]:
    assert config.hyper_connections is not None
    width = config.residual_width
    rank = config.hyper_connections.rank
    shapes: dict[str, tuple[int, ...]] = {"norm": (width,), "down": (rank, width), "up": (width, rank)}
    if injects:
        shapes["inject"] = (config.hyper_connections.streams, width)
    return _add_name_suffixes({f"{mixer}.{name}": shape for name, shape in shapes.items()})


def _ngram_shapes(config: DecoderConfig, index: int) -> dict[str, tuple[int, ...]]:
    """Return the shapes of a layer's n-gram embedding, without its table, which `files.ngram_table` reads from disk."""
    if config.ngrams is None or config.ngrams.layer != index:
        return {}
    shapes: dict[str, tuple[int, ...]] = {
        "key_proj": (config.residual_width, config.ngrams.width),
        "value_proj": (config.hidden_size, config.ngrams.width),
        "conv1d": (config.residual_width, config.ngrams.convolution),
        **dict.fromkeys(("key_norm", "query_norm", "conv_norm"), (config.residual_width,)),
    }
    return _add_name_suffixes({f"ngrams.{name}": shape for name, shape in shapes.items()})


def _indexer_shapes(config: DecoderConfig, index: int) -> dict[str, tuple[int, ...]]:
    if config.indexer is None or config.is_recurrent(index):
        return {}
    head_dim = config.indexer.head_dim
    shapes: dict[str, tuple[int, ...]] = {
        "q_proj": (config.indexer.heads * head_dim, config.hidden_size),
        "k_proj": (head_dim, config.hidden_size),
        "q_norm": (head_dim,),
        "k_norm": (head_dim,),
    }
    return _add_name_suffixes({f"indexer.{name}": shape for name, shape in shapes.items()})


def _attention_shapes(config: DecoderConfig, index: int) -> dict[str, tuple[int, ...]]:
    hidden = config.hidden_size
    layer = config.layer(index)
    if config.delta_net and config.is_recurrent(index):
        return _delta_net_shapes(config.delta_net, hidden)
    q_rows = config.heads * layer.head_dim
    kv_rows = layer.kv_heads * layer.head_dim
    computes_kv = layer.kv_source_layer == index
    optional_shapes = {  # a tensor that the layer lacks has False as its shape
        "self_attn.k_proj": computes_kv and (kv_rows, hidden),
        "self_attn.v_proj": computes_kv and not layer.values_from_keys and (kv_rows, hidden),
        "self_attn.q_norm": config.qk_norm and (layer.head_dim,),
        "self_attn.k_norm": config.qk_norm and computes_kv and (layer.head_dim,),
        "self_attn.gate_proj": config.attention_gate and (q_rows, hidden),
        "self_attn.sinks": config.sinks and (config.heads,),
        "attention_output_norm": config.output_norms and (hidden,),
    }
    shapes: dict[str, tuple[int, ...]] = {"self_attn.q_proj": (q_rows, hidden), "self_attn.o_proj": (hidden, q_rows)}
    biased = [f"self_attn.{part}_proj" for part in "qkv"] if config.qkv_bias else []
    if config.output_bias:
        biased.append("self_attn.o_proj")
    return _add_name_suffixes(shapes | {name: shape for name, shape in optional_shapes.items() if shape}, biased)


def _delta_net_shapes(net: DeltaNet, hidden: int) -> dict[str, tuple[int, ...]]:
    """Return the shapes of a Gated DeltaNet layer, for the hidden size `hidden`.

    `in_proj_z` gives the output gate, `in_proj_b` the update's strength, and `in_proj_a` the `a` in the state's decay
    exp(decay * softplus(a + dt)). So `decay` is Hugging Face's -exp(A_log).
    """
    value_width = net.value_heads * net.value_dim
    shapes: dict[str, tuple[int, ...]] = {
        "in_proj_qkv": (net.channels, hidden),
        "in_proj_z": (value_width, hidden),
        "in_proj_b": (net.value_heads, hidden),
        "in_proj_a": (net.value_heads, hidden),
        "conv1d": (net.channels, net.convolution),
        "decay": (net.value_heads,),
        "dt": (net.value_heads,),
        "norm": (net.value_dim,),
        "out_proj": (hidden, value_width),
    }
    return _add_name_suffixes({f"linear_attn.{name}": shape for name, shape in shapes.items()})


def _mlp_shapes(config: DecoderConfig, index: int) -> dict[str, tuple[int, ...]]:
    hidden = config.hidden_size
    shapes: dict[str, tuple[int, ...]] = {}
    if width := config.layer(index).intermediate_size:
        shapes |= {"mlp.gate_proj": (width, hidden), "mlp.up_proj": (width, hidden), "mlp.down_proj": (hidden, width)}
    if config.output_norms:
        shapes["mlp_output_norm"] = (hidden,)
    if width := config.layer_input_size:
        shapes |= {"per_layer_input_gate": (width, hidden), "per_layer_projection": (hidden, width)}
        shapes["post_per_layer_input_norm"] = (hidden,)
    if config.layer_scalars:
        shapes["layer_scalar"] = (1,)
    return _add_name_suffixes(shapes)


def _expert_shapes(config: DecoderConfig) -> dict[str, tuple[int, ...]]:
    """Return the shapes of a MoE layer. The matrices of all experts are stacked along their rows."""
    if (experts := config.experts) is None:
        return {}
    hidden = config.hidden_size
    stacked_rows = experts.count * experts.width
    shapes: dict[str, tuple[int, ...]] = {
        "mlp.router": (experts.count, hidden),
        "mlp.experts.gate_proj": (stacked_rows, hidden),
        "mlp.experts.up_proj": (stacked_rows, hidden),
        "mlp.experts.down_proj": (experts.count * hidden, experts.width),
    }
    biased = list(shapes) if experts.biases else []
    if experts.shared_gate:
        shapes["mlp.shared_gate"] = (hidden,)
    if experts.own_norms:
        shapes |= dict.fromkeys(
            ("router_norm", "experts_input_norm", "experts_output_norm", "shared_output_norm"), (hidden,)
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
    hidden = config.hidden_size
    shapes = target_shapes(config)
    join = _add_name_suffixes({"model.join": (hidden, 2 * hidden), "model.join_embedding_norm": (hidden,)})
    join["model.join_hidden_norm.weight"] = (config.residual_width,)
    return {name: shape for name, shape in shapes.items() if name not in _EMBEDDING_AND_HEAD} | join


def check_mtp(config: DecoderConfig, weights: Mapping[str, Shaped]) -> None:
    """Check the tensors of an MTP head as `check_target` checks a target's."""
    own_shapes = {name: (config.vocab_size, config.hidden_size) for name in _EMBEDDING_AND_HEAD if name in weights}
    try:
        _check(mtp_shapes(config) | own_shapes, weights)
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
