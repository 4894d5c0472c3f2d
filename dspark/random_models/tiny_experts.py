"""Defines tiny random models for `dspark doctor`, which together use every operation of the MoE and hybrid families."""

from copy import replace

import torch
from torch import Tensor

from dspark.models.config import DecoderConfig, DeltaNet, MoeConfig
from dspark.models.engines.on_torch.kept_formats import MatrixFormat
from dspark.models.engines.on_torch.matrix import Matrix
from dspark.models.shapes import target_shapes

_PLAIN = DecoderConfig(
    vocab_size=96,
    hidden_size=64,
    layers=2,
    heads=2,
    kv_heads=1,
    head_dim=16,
    intermediate_size=32,
    rms_eps=1e-5,
    max_context=64,
    tied_embeddings=False,
)
LIKE_GPT_OSS = replace(
    _PLAIN,
    experts=MoeConfig(count=6, active=2, width=32, biases=True, limit=1.0),
    intermediate_size=0,
    windows=(7, 0),
    qkv_bias=True,
    output_bias=True,
    sinks=True,
)
LIKE_QWEN = replace(_PLAIN, experts=MoeConfig(count=6, active=2, width=32, softmax_of_all=True, shared_gate=True))
LIKE_GEMMA_4 = replace(
    _PLAIN,
    experts=MoeConfig(count=4, active=2, width=32, own_norms=True),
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
_DELTA_NET = DeltaNet(layers=(0, 2), key_heads=2, value_heads=4, key_dim=16, value_dim=32, convolution=4)
LIKE_QWEN_3_5 = replace(_PLAIN, layers=3, delta_net=_DELTA_NET, attention_gate=True, rotary_dim=4, qk_norm=True)


def random_weights(config: DecoderConfig) -> dict[str, Tensor | Matrix]:
    """Return weights for `TargetModel`. Experts with biases are in MXFP4, as gpt-oss's are."""
    random = torch.Generator().manual_seed(0)
    weights: dict[str, Tensor | Matrix] = {}
    for name, shape in target_shapes(config).items():
        if ".experts." in name and len(shape) == 2 and config.experts and config.experts.biases:
            # Each 32 weights have an exponent byte, which must be small, and 16 bytes of codes.
            blocks = torch.randint(256, (shape[0], shape[1] // 32, 17), generator=random, dtype=torch.uint8)
            weights[name] = Matrix(blocks[..., 1:].flatten(1), 122 + blocks[..., 0] % 2, format=MatrixFormat.MXFP4)
        elif name.endswith("decay.weight"):
            weights[name] = -torch.logspace(-3, 0, *shape)
        else:
            is_factor = len(shape) == 1 and name.endswith(("norm.weight", "scales.weight", "scalar.weight"))
            weights[name] = 0.15 * torch.randn(shape, generator=random) + (1.0 if is_factor else 0.0)
    return weights
