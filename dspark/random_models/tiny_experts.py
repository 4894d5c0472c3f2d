"""Tiny random decoders that together have all the arithmetic of the MoE and recurrent families."""

from dataclasses import replace

import torch
from torch import Tensor

from dspark.models.config import DecoderConfig, DeltaNet, MoeConfig
from dspark.models.shapes import target_shapes

_PLAIN = DecoderConfig(96, 64, 2, 2, 1, 16, 32, 1e-5, 64, False)
LIKE_GPT_OSS = replace(
    _PLAIN,
    experts=MoeConfig(6, 2, 32, biases=True, limit=1.0),
    intermediate_size=0,
    windows=(7, 0),
    qkv_bias=True,
    output_bias=True,
    sinks=True,
)
LIKE_QWEN = replace(_PLAIN, experts=MoeConfig(6, 2, 32, softmax_of_all=True, shared_gate=True))
LIKE_GEMMA_4 = replace(
    _PLAIN,
    experts=MoeConfig(4, 2, 32, own_norms=True),
    gelu=True,
    layers=3,
    windows=(7, 0, 7),
    window_heads=(2, 32),
    window_rope_theta=100.0,
    reusing_layers=1,
    values_from_keys=True,
    value_norm=True,
    qk_norm=True,
    output_norms=True,
    layer_input_size=16,
    layer_scalars=True,
    logit_cap=5.0,
)
MODELS = {"gpt-oss": LIKE_GPT_OSS, "Qwen": LIKE_QWEN, "Gemma 4": LIKE_GEMMA_4}
"""The MoE models, by the family that each resembles."""
LIKE_QWEN_3_5 = replace(
    _PLAIN, layers=3, delta_net=DeltaNet((0, 2), 2, 4, 16, 32, 4), attention_gate=True, rotary_dim=4, qk_norm=True
)


def random_weights(config: DecoderConfig) -> dict[str, Tensor]:
    """Return weights for `TargetModel`. Experts with biases are in MXFP4, as gpt-oss's are."""
    random = torch.Generator().manual_seed(0)
    weights = {}
    for name, shape in target_shapes(config).items():
        if ".experts." in name and len(shape) == 2 and config.experts and config.experts.biases:
            blocks = torch.randint(256, (shape[0], shape[1] // 32, 17), generator=random, dtype=torch.uint8)
            blocks[..., 0] = 122 + blocks[..., 0] % 2
            weights[name] = blocks
        elif name.endswith("decay.weight"):
            weights[name] = -torch.logspace(-3, 0, *shape)
        else:
            is_factor = len(shape) == 1 and name.endswith(("norm.weight", "scales.weight", "scalar.weight"))
            weights[name] = 0.15 * torch.randn(shape, generator=random) + (1.0 if is_factor else 0.0)
    return weights
