"""The sizes of DeepSeek-V4.1, and a careful writer for random V4 checkpoints, which take gigabytes at full size."""

import math
import shutil
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from dspark.drafters.deepseek_v4 import config, tensors
from dspark.errors import UserError
from dspark.models.files.weight_files import INDEX
from dspark.random_models import random_v4
from dspark.random_models.random_v4 import FLASH, SMALL, STAGES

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


def write(directory: Path, fields: Mapping[str, Any], log: Callable[[str], None]) -> None:
    """Call `random_v4.write` for a new or empty directory that has room. Raises UserError, and then leaves no file."""
    expected_tensors = tensors.expected_tensors(config.from_json(fields, STAGES))
    needed_bytes = sum(size_in_file(name, entry) for name, entry in expected_tensors.items())
    if directory.exists() and (not directory.is_dir() or any(directory.iterdir())):
        raise UserError(f"{directory} holds no checkpoint, and is not empty: name a new or empty directory")
    try:
        directory.mkdir(parents=True, exist_ok=True)
        if (free_bytes := shutil.disk_usage(directory).free) < needed_bytes:
            raise UserError(
                f"the checkpoint takes {needed_bytes / 1e9:.1f} GB, and {directory} has {free_bytes / 1e9:.1f} free"
            )
        random_v4.write(directory, fields, lambda line: log(f"{line} ({needed_bytes / 1e9:.2f} GB in all)"))
    except BaseException as error:
        for pattern in ("model-*-of-*.safetensors", INDEX, "tiktoken.model", "config.json"):
            for path in directory.glob(pattern):
                path.unlink()
        if isinstance(error, OSError):
            raise UserError(f"cannot write the checkpoint to {directory}: {error}") from None
        raise
