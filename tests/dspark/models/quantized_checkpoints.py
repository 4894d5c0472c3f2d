"""Rewrites a checkpoint in NVFP4 and FP8, with torch alone. `makers_libraries.py` uses the real quantisers."""

import json
import re
import shutil

import torch
from safetensors.torch import load_file, save_file

from dspark.random_models.tiny_pair import write_target_with_mtp_head

FP4_VALUES = torch.tensor([0, 0.5, 1, 1.5, 2, 3, 4, 6, -0.0, -0.5, -1, -1.5, -2, -3, -4, -6])
FP8_MAX = 448
MODELOPT = "modelopt"
COMPRESSED_TENSORS = "compressed-tensors"
QWEN = "fp8"
BLOCK_SIZE = [32, 64]
"""Smaller than the usual 128 x 128, so that tiny matrices have several blocks, of which the last may be short."""
AS_NVIDIAS_QWEN = {
    r"^mtp\.": None,
    r"(experts\.\d+|shared_expert)\.\w+_proj|^lm_head": "nvfp4",
    r"self_attn\.\w+_proj|in_proj_qkv|in_proj_z|out_proj": "fp8",
}
"""The formats of Qwen3.6-35B-A3B-NVFP4. A module has that of the first pattern that its name matches."""
_ALGORITHMS = {"nvfp4": "W4A16_NVFP4", "fp8": "FP8", "fp8-rows": "FP8_PER_CHANNEL_PER_TOKEN", "fp8-blocks": "FP8_PB_WO"}
_WEIGHT_ARGUMENTS = {
    "nvfp4": {"type": "float", "num_bits": 4, "strategy": "tensor_group", "group_size": 16},
    "fp8": {"type": "float", "num_bits": 8, "strategy": "tensor"},
    "fp8-rows": {"type": "float", "num_bits": 8, "strategy": "channel"},
    "fp8-blocks": {"type": "float", "num_bits": 8, "strategy": "block", "block_structure": BLOCK_SIZE},
}


def write_moe_qwen(directory, **changes):
    """Write a Qwen3.5 MoE in bf16 whose MTP head is often right, with widths that NVFP4's blocks divide."""
    return write_target_with_mtp_head(directory, experts=True, **{"moe_intermediate_size": 64} | changes)


def quantize(original, directory, formats=AS_NVIDIAS_QWEN, library=MODELOPT):
    """Write a quantised copy to `directory`. Return it, and a twin that has the same values in fp32."""
    coded = {}
    values = {}
    format_by_module = {}
    for name, weight in _with_experts_apart(load_file(original / "model.safetensors")):
        module = name.removesuffix(".weight")
        kind = next((kind for pattern, kind in formats.items() if re.search(pattern, module)), None)
        if kind is None or weight.dim() < 2:
            coded[name] = values[name] = weight
            continue
        format_by_module[module] = kind
        encode = {"nvfp4": _in_nvfp4, "fp8-blocks": _in_fp8_blocks}.get(kind, _in_fp8)
        parts, values[name] = encode(weight.float(), kind, library)
        coded |= {f"{module}.{part}": tensor for part, tensor in parts.items()}
        if module.endswith("k_proj"):
            coded[f"{module}.k_scale"] = torch.tensor(0.03)
    twin = directory.with_name(f"{directory.name}-fp32")
    for folder, tensors in {directory: coded, twin: values}.items():
        shutil.copytree(original, folder)
        save_file(tensors, folder / "model.safetensors")
    _describe(directory, format_by_module, library)
    return directory, twin


def change_tensors(directory, changes):
    """Replace or add tensors. None removes one, and a function changes it."""
    tensors = {name: tensor.clone() for name, tensor in load_file(directory / "model.safetensors").items()}
    tensors |= {name: change(tensors[name]) if callable(change) else change for name, change in changes.items()}
    kept = {name: tensor.contiguous() for name, tensor in tensors.items() if tensor is not None}
    save_file(kept, directory / "model.safetensors")
    return directory


def _with_experts_apart(tensors):
    """Yield the tensors with one module for each expert's matrix, as both libraries write them."""
    for name, tensor in tensors.items():
        experts, _, projection = name.rpartition(".")
        if not experts.endswith("experts"):
            yield name, tensor
            continue
        projections = ["gate_proj", "up_proj"] if projection == "gate_up_proj" else [projection]
        for number, expert in enumerate(tensor):
            for part, matrix in zip(projections, expert.chunk(len(projections)), strict=True):
                yield f"{experts}.{number}.{part}.weight", matrix.clone()


def _in_nvfp4(weight, _, library):
    groups = weight.reshape(len(weight), -1, 16)
    divisor = 6 * FP8_MAX / weight.abs().max()
    multiplier = 1 / divisor
    scales = (groups.abs().amax(-1) / 6 * divisor).clamp(2**-9, FP8_MAX).to(torch.float8_e4m3fn)
    scaled = groups / (scales.float() * multiplier)[..., None]
    codes = (scaled[..., None] - FP4_VALUES).abs().argmin(-1)
    values = (FP4_VALUES[codes] * scales.float()[..., None] * multiplier).reshape(weight.shape)
    codes = codes.reshape(weight.shape).to(torch.uint8)
    packed = codes[:, 0::2] | codes[:, 1::2] << 4
    if library == MODELOPT:
        parts = {"weight": packed, "weight_scale_2": multiplier, "input_scale": torch.tensor(0.01)}
    else:
        parts = {"weight_packed": packed, "weight_global_scale": divisor[None], "input_global_scale": torch.ones(1)}
    return parts | {"weight_scale": scales}, values


def _in_fp8(weight, kind, library):
    rows = weight.flatten(1)
    scales = (rows.abs().amax(1, keepdim=True) if kind == "fp8-rows" else rows.abs().max()[None]) / FP8_MAX
    scales = scales if library == MODELOPT else scales.bfloat16()
    codes = (rows / scales).clamp(-FP8_MAX, FP8_MAX).to(torch.float8_e4m3fn)
    parts = {"weight": codes.reshape(weight.shape), "input_scale": torch.tensor(0.01)}
    parts["weight_scale"] = scales.squeeze() if library == MODELOPT else scales
    return parts, (codes.float() * scales.float()).reshape(weight.shape)


def _in_fp8_blocks(weight, _, library):
    block_rows, block_columns = (128, 128) if library == MODELOPT else BLOCK_SIZE  # ModelOpt states no size
    blocks = [band.split(block_columns, 1) for band in weight.split(block_rows)]
    scales = torch.tensor([[block.abs().max() / FP8_MAX for block in band] for band in blocks])
    scales = scales.clamp(min=1e-12)
    scales = scales if library == MODELOPT else scales.bfloat16()
    weight_scales = torch.kron(scales.float(), torch.ones(block_rows, block_columns))[: len(weight), : weight.shape[1]]
    codes = (weight / weight_scales).clamp(-FP8_MAX, FP8_MAX).to(torch.float8_e4m3fn)
    scale_name = "weight_scale_inv" if library == QWEN else "weight_scale"
    parts = {"weight": codes, scale_name: scales[:, None, :, None] if library == MODELOPT else scales}
    return parts, codes.float() * weight_scales


def _describe(directory, format_by_module, library):
    if library == MODELOPT:
        layers = {module: {"quant_algo": _ALGORITHMS[kind]} for module, kind in format_by_module.items()}
        stated = {"quant_algo": "MIXED_PRECISION", "quantized_layers": layers}
        own_file = {"producer": {"name": "modelopt"}, "quantization": stated | {"kv_cache_quant_algo": "FP8"}}
        (directory / "hf_quant_config.json").write_text(json.dumps(own_file))
    elif library == QWEN:
        stated = {"fmt": "e4m3", "activation_scheme": "dynamic", "weight_block_size": BLOCK_SIZE}
    else:
        groups = {kind: {"weights": _WEIGHT_ARGUMENTS[kind]} for kind in format_by_module.values()}
        stated = {"format": "mixed-precision", "config_groups": groups}
    config = json.loads((directory / "config.json").read_text())
    config["quantization_config"] = stated | {"quant_method": library}
    (directory / "config.json").write_text(json.dumps(config))
