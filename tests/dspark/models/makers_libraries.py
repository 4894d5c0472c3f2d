"""Quantises a checkpoint with compressed-tensors or NVIDIA's ModelOpt on a CPU, and unpacks it with the same library.

Neither library is a dependency of dspark, so each is imported where it is used.
"""

import copy
import shutil
from unittest import mock

import torch
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM, AutoTokenizer

PRESETS = {
    "compressed-tensors-nvfp4": "NVFP4A16",
    "compressed-tensors-fp8": "FP8",
    "compressed-tensors-fp8-rows": "FP8_DYNAMIC",
}
RECIPES = {
    "modelopt-nvfp4": "NVFP4_DEFAULT_CFG",
    "modelopt-fp8": "FP8_DEFAULT_CFG",
    "modelopt-fp8-rows": "FP8_PER_CHANNEL_PER_TOKEN_CFG",
    "modelopt-mixed": "FP8_DEFAULT_CFG",
}
LAYOUTS = (*PRESETS, *RECIPES)


def library_of(layout):
    return "compressed_tensors" if layout in PRESETS else "modelopt"


def write(original, layout, directory):
    """Write the checkpoint `original` to `directory` in one of `LAYOUTS`."""
    model = AutoModelForCausalLM.from_pretrained(original, dtype=torch.bfloat16)
    unfinished = directory.with_name(f"{directory.name}.unfinished")
    shutil.rmtree(unfinished, ignore_errors=True)
    with torch.no_grad():
        (_write_compressed_tensors if layout in PRESETS else _write_modelopt)(model, layout, unfinished)
    AutoTokenizer.from_pretrained(original).save_pretrained(unfinished)
    unfinished.rename(directory)


def _write_compressed_tensors(model, layout, directory):
    """Round to the nearest value, with scales from each group's extremes, as llmcompressor does without data."""
    from compressed_tensors import ModelCompressor
    from compressed_tensors.quantization import QuantizationConfig, apply_quantization_config
    from compressed_tensors.quantization.utils import calculate_qparams, generate_gparam

    config = QuantizationConfig(config_groups={PRESETS[layout]: ["Linear"]}, ignore=["lm_head"])
    apply_quantization_config(model, config)
    for module in model.modules():
        if not hasattr(module, "weight_scale"):
            continue
        arguments = module.quantization_scheme.weights
        weight = module.weight.float()
        global_scale = None
        if hasattr(module, "weight_global_scale"):
            global_scale = generate_gparam(weight.min(), weight.max())
            module.weight_global_scale.copy_(global_scale)
        groups = weight.reshape(*module.weight_scale.shape, -1)
        scale, _ = calculate_qparams(groups.amin(-1), groups.amax(-1), arguments, global_scale=global_scale)
        module.weight_scale.copy_(scale)
        if hasattr(module, "input_scale"):
            module.input_scale.fill_(1)
    compressor = ModelCompressor.from_pretrained_model(model)
    compressor.compress_model(model)
    model.save_pretrained(directory)
    compressor.update_config(directory)


def _write_modelopt(model, layout, directory):
    # ModelOpt 0.49 decorates one function with TorchScript, which torch 2.16 lacks. It also works uncompiled.
    with mock.patch.object(torch.jit, "script", lambda function: function, create=True):
        import modelopt.torch.quantization as quantization
        from modelopt.torch.export import export_hf_checkpoint

    recipe = copy.deepcopy(getattr(quantization, RECIPES[layout]))
    if layout == "modelopt-mixed":  # as NVIDIA's Qwen3.6: attention in FP8, and the MLPs and the LM head in NVFP4
        model.lm_head.weight = torch.nn.Parameter(model.lm_head.weight.clone())
        model.config.tie_word_embeddings = False
        nvfp4 = {"num_bits": (2, 1), "block_sizes": {-1: 16, "type": "dynamic", "scale_bits": (4, 3)}}
        for modules in ("*mlp*", "*lm_head*"):
            recipe["quant_cfg"] += [
                {"quantizer_name": f"{modules}weight_quantizer", "cfg": nvfp4, "enable": True},
                {"quantizer_name": f"{modules}input_quantizer", "enable": False},
            ]
    quantization.quantize(model, recipe, lambda calibrated: calibrated(torch.arange(100, 108)[None]))
    export_hf_checkpoint(model, export_dir=directory)


def unpack(layout, directory):
    """Yield the name of each quantised matrix, and its values in fp32 as the library computes them."""
    tensors = load_file(directory / "model.safetensors")
    for module in (name.removesuffix(".weight_scale") for name in tensors if name.endswith(".weight_scale")):
        parts = {name.removeprefix(f"{module}."): one for name, one in tensors.items() if name.startswith(f"{module}.")}
        values = _unpack_compressed_tensors(parts, layout) if layout in PRESETS else _unpack_modelopt(parts)
        yield f"{module}.weight", values.numpy()


def _unpack_compressed_tensors(parts, layout):
    """Take the steps of the library's `decompress`, which would round the result to bf16."""
    from compressed_tensors.compressors.nvfp4.helpers import unpack_fp4_from_uint8
    from compressed_tensors.quantization import preset_name_to_scheme
    from compressed_tensors.quantization.lifecycle.forward import dequantize

    codes = parts.get("weight")
    if (packed := parts.get("weight_packed")) is not None:
        codes = unpack_fp4_from_uint8(packed, len(packed), 2 * packed.shape[1])
    return dequantize(
        x_q=codes,
        scale=parts["weight_scale"].float(),
        args=preset_name_to_scheme(PRESETS[layout], ["Linear"]).weights,
        global_scale=parts.get("weight_global_scale"),
        dtype=torch.float32,
    )


def _unpack_modelopt(parts):
    from modelopt.torch.quantization.qtensor import FP8QTensor, NVFP4QTensor

    codes = parts["weight"]
    if codes.dtype != torch.uint8:
        return FP8QTensor(codes.shape, torch.float32, codes).dequantize(scale=parts["weight_scale"].reshape(-1, 1))
    matrix = NVFP4QTensor(torch.Size([len(codes), 2 * codes.shape[1]]), torch.float32, codes)
    return matrix.dequantize(scale=parts["weight_scale"], double_scale=parts["weight_scale_2"], block_sizes={-1: 16})
