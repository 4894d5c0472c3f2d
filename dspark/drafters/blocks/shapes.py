"""Lists the tensors that a DSpark or DFlash checkpoint must have, and checks their shapes.

`on_torch/drafter.py` has the network's formulas, including those of the Markov head and the confidence head.
"""

from collections.abc import Iterable, Mapping

import numpy as np

from dspark.drafters.blocks.drafter_config import DrafterConfig
from dspark.models.config import ModelConfigError
from dspark.models.shapes import EMBED, REMEDY, Shaped

MARKOV_MIXERS = {"gated": "markov_head.gate_proj", "rnn": "markov_head.joint_proj"}
"""The name of the extra linear layer of each type of Markov head that has one."""
_STRICT_PREFIXES = ("layers.", "markov_head.", "fc.", "candidate_selector.")
"""The prefixes under which an unexpected tensor is an error, because it belongs to a part of the network."""
_TRAINING_PREFIXES = ("verifier_lm_head.", "verifier_norm.")
"""The prefixes of the target's tensors that the Speculators library copies into a checkpoint, only for its loss."""


def _draft_layer_shapes(c: DrafterConfig) -> dict[str, tuple[int, ...]]:
    d = c.hidden_size
    q_rows = c.heads * c.head_dim
    kv_rows = c.kv_heads * c.head_dim
    shapes: dict[str, tuple[int, ...]] = {
        "input_layernorm.weight": (d,),
        "post_attention_layernorm.weight": (d,),
        "self_attn.q_proj.weight": (q_rows, d),
        "self_attn.k_proj.weight": (kv_rows, d),
        "self_attn.v_proj.weight": (kv_rows, d),
        "self_attn.o_proj.weight": (d, q_rows),
        "self_attn.q_norm.weight": (c.head_dim,),
        "self_attn.k_norm.weight": (c.head_dim,),
        "mlp.gate_proj.weight": (c.intermediate_size, d),
        "mlp.up_proj.weight": (c.intermediate_size, d),
        "mlp.down_proj.weight": (d, c.intermediate_size),
    }
    if c.values_from_keys:
        del shapes["self_attn.v_proj.weight"]
    if c.gemma:
        shapes |= {f"{place}_feedforward_layernorm.weight": (d,) for place in ("pre", "post")} | {"layer_scalar": (1,)}
    if c.convolution:
        rows, group = c.convolution  # DFlash 2's kernel size, and the features that share a dynamic weight
        for part in ("attention_conv", "mlp_conv"):
            shapes[f"{part}.base_kernel"] = (2, rows, d)
            shapes[f"{part}.kernel_projection.weight"] = (2 * rows * d // group, d)
    return shapes


def drafter_shapes(config: DrafterConfig) -> dict[str, tuple[int, ...]]:
    """Return the shape of every tensor of a checkpoint, except the embedding that it shares with the target."""
    c = config
    shapes: dict[str, tuple[int, ...]] = {
        "fc.weight": (c.hidden_size, c.tap_width),
        "hidden_norm.weight": (c.hidden_size,),
        "norm.weight": (c.hidden_size,),
        "lm_head.weight": (c.draft_vocab_size, c.hidden_size),
    }
    if c.markov_rank:
        shapes["markov_head.markov_w1.weight"] = (c.vocab_size, c.markov_rank)
        shapes["markov_head.markov_w2.weight"] = (c.draft_vocab_size, c.markov_rank)
    shapes |= {f"layers.{i}.{name}": shape for i in range(c.layers) for name, shape in _draft_layer_shapes(c).items()}
    if c.selector:
        shapes["candidate_selector.hidden_projection.weight"] = (c.selector.rank, c.hidden_size)
        for codebook in ("predecessor", "successor"):
            shapes[f"candidate_selector.{codebook}_codebook"] = (c.vocab_size, c.selector.rank)
    if mixer := MARKOV_MIXERS.get(c.markov_head):
        # An RNN reads its state and the previous token's embedding, and computes a gate, a candidate state and an
        # output. A gated head computes one gate from that embedding. Each of these vectors has the size `markov_rank`.
        outputs = (3 if c.markov_head == "rnn" else 1) * c.markov_rank
        inputs = (2 if c.markov_head == "rnn" else 1) * c.markov_rank
        shapes |= {f"{mixer}.weight": (outputs, inputs + c.hidden_size), f"{mixer}.bias": (outputs,)}
    return shapes | _confidence_shapes(c) if c.confidence_head else shapes


def _confidence_shapes(c: DrafterConfig) -> dict[str, tuple[int, ...]]:
    width = c.hidden_size + (c.markov_rank if c.confidence_with_markov else 0)
    return {"confidence_head.proj.weight": (1, width), "confidence_head.proj.bias": (1,)}


def check_drafter(config: DrafterConfig, weights: Mapping[str, Shaped], *, embedding: bool) -> None:
    """Raise ModelConfigError naming the first tensor that is missing or has another shape than the config says.

    With `embedding`, `weights` must also hold the token embedding.
    """
    shapes = drafter_shapes(config)
    # A confidence head in the checkpoint is used even if the config does not declare it.
    shapes |= {name: shape for name, shape in _confidence_shapes(config).items() if name in weights}
    if embedding:
        shapes[EMBED] = (config.vocab_size, config.hidden_size)
    for name, shape in shapes.items():
        if name not in weights:
            raise ModelConfigError(f"the drafter checkpoint lacks the tensor {name}: {REMEDY}")
        if tuple(weights[name].shape) != shape:
            raise ModelConfigError(
                f"{name} has shape {tuple(weights[name].shape)}, config.json implies {shape}: {REMEDY}"
            )
    for name in weights:
        if name.startswith(_STRICT_PREFIXES) and name not in shapes and "rotary_emb" not in name:
            raise ModelConfigError(f"the drafter checkpoint has the tensor {name}, which config.json does not imply")


def unused_tensors(config: DrafterConfig, names: Iterable[str]) -> list[str]:
    """Return the unknown tensors outside the network's parts, where `check_drafter` does not look for any."""
    used_names = {EMBED, *drafter_shapes(config), *_confidence_shapes(config)}
    unused_names = (name for name in names if name not in used_names and "rotary_emb" not in name)
    return [name for name in unused_names if not name.startswith(_STRICT_PREFIXES + _TRAINING_PREFIXES)]


def draft_ids(config: DrafterConfig, offsets: np.ndarray | None) -> np.ndarray:
    """Return the target's token id for each id of the draft vocabulary, in increasing order.

    `offsets` is the checkpoint's tensor `d2t`, which holds each target id minus its draft id.
    """
    identity = np.arange(config.draft_vocab_size, dtype=np.int64)
    if offsets is None:
        if config.draft_vocab_size != config.vocab_size:
            raise ModelConfigError("draft_vocab_size is reduced but the checkpoint has no d2t tensor")
        return identity
    if offsets.shape != (config.draft_vocab_size,):
        raise ModelConfigError(f"d2t has shape {offsets.shape}, draft_vocab_size is {config.draft_vocab_size}")
    ids = identity + offsets.astype(np.int64)
    if bool((ids[1:] <= ids[:-1]).any()) or int(ids[0]) < 0 or int(ids[-1]) >= config.vocab_size:
        raise ModelConfigError("d2t is not an offset to strictly increasing target ids inside the vocabulary")
    return np.asarray(ids)
