"""The sizes of DeepSeek-V4.1, and those of a V4 checkpoint's tensors in their files."""

import math
from typing import Any

from dspark.drafters.deepseek_v4 import tensors
from dspark.random_models.random_v4 import FLASH, SMALL

_TEXT_V41 = {
    **FLASH,
    **{"model_type": "deepseek_v41_text", "hidden_size": 5120, "num_hidden_layers": 40, "q_lora_rank": 1280},
    **{"n_routed_experts": 384, "dspark_n_routed_experts": 128, "dspark_num_experts_per_tok": 3},
    **{"moe_intermediate_size": 2304, "rms_norm_eps": 1e-20, "max_position_embeddings": 1_048_576},
    "dspark_target_layer_ids": [37, 38, 39],
}


def v41(**changes: Any) -> dict[str, Any]:
    """Return the config.json of V4.1-Flash, with `changes` to its `text_config`."""
    quantization = {"quant_method": "fp8", "weight_block_size": [32, 32], "scale_fmt": "ue8m0", "expert_dtype": "fp4"}
    return {"model_type": "deepseek_v41", "quantization_config": quantization, "text_config": _TEXT_V41 | changes}


FLASH_V41 = v41()
SMALL_V41 = v41(**{name: size for name, size in SMALL.items() if size != FLASH[name]}, dspark_n_routed_experts=8)


def size_in_file(name: str, entry: tensors.ExpectedV4Tensor) -> int:
    """Return a tensor's size in bytes, including its scales."""
    parts = tensors.in_file(name, entry).values()
    return sum(math.prod(shape) * {"F32": 4, "BF16": 2}.get(dtype, 1) for dtype, shape in parts)
