"""Folds a Hadamard rotation into a copy of a GGUF, as Bonsai 2 has it. The copy computes what its original does.

This follows the definition with a dense matrix, and shares no code with dspark's rotation.
"""

import json
import re

import gguf
import numpy as np

from dspark.models.files.gguf_source import GgufFile
from dspark.random_models.gguf_writer import new_gguf
from tests.support.ternary import PACKINGS, add_ternary

EMBEDDING = "token_embd.weight"
AS_IN_BONSAI = r"output|blk\.\d+\.(attn_(q|k|v|qkv|gate|output)|ffn_(gate|up|down)|ssm_out)"
TERNARY_SIZES = {"intermediate_size": 256, "linear_key_head_dim": 64, "linear_value_head_dim": 64}
"""The changes to `write_hybrid` with which all input widths are whole groups of 128 weights."""
MISTAKES = (
    "no signs",
    "signs after the transform",
    "another width's signs",
    "no normalisation",
    "half the block size",
    "unrotated embedding",
    "unrotated LM head",
    "rotated input of alpha and beta",
    "tiled value heads",
    "key heads and group size swapped",
)
"""Ways to misread the format. A file that is written so makes a correct engine fail as a mistaken one would."""


def write_hybrid(folder, **changed_sizes):
    """Write an unrotated Qwen3.5 with an MTP head that is often right, and with 2 groups of 3 value heads.

    Its three input widths differ, and that of the FFN is more than one task of the pass's rotation stage.
    """
    from dspark.random_models.tiny_pair import write_target_with_mtp_head
    from tests.dspark.models.gguf_files import vocabulary_with
    from tests.dspark.models.hybrid_files import write_gguf

    sizes = {"hidden_size": 128, "intermediate_size": 320, "linear_num_value_heads": 6} | changed_sizes
    directory = write_target_with_mtp_head(folder / "qwen", **sizes)
    head_dim = json.loads((directory / "config.json").read_text())["text_config"]["head_dim"]
    vocabulary = vocabulary_with([f"<|{number}|>" for number in range(31)], "qwen35", None, 256)
    path = write_gguf(
        directory, folder / "qwen.gguf", metadata={"attention.value_length": head_dim}, vocabulary=vocabulary
    )
    # This head nearly passes its embedding through, and would undo a lost rotation. An uneven norm prevents that.
    (norm,) = (tensor for tensor in gguf.GGUFReader(path, "r+").tensors if ".enorm." in tensor.name)
    norm.data[::2] *= 0.2
    return path


def write_copy(
    source, path, *, rotated=AS_IN_BONSAI, block_size=64, is_tied=False, kind="F32", keys=None, mistake=None
):
    """Copy a GGUF, and rotate its embedding and the target's matrices that match `rotated`. None rotates nothing.

    `kind` is the format of the large matrices. `keys` replaces keys of the rotation, where None leaves one out.
    """
    file = GgufFile(source)
    architecture = file.container.required("general.architecture")
    metadata = file.container.under(f"{architecture}.")
    tensors = {name: gguf.dequantize(one.data, one.tensor_type) for name, one in file.container.tensors.items()}
    if is_tied:
        tensors.pop("output.weight", None)
    with new_gguf(path, architecture, metadata, file.tokenizer()) as writer:
        if rotated:
            of_target = (name for name in tensors if not name.startswith(f"blk.{file.sizes().layers}."))
            names = [name for name in of_target if re.fullmatch(rf"({rotated})\.weight", name)]
            _rotate(writer, tensors, metadata, names, block_size, keys or {}, mistake)
        for name, values in tensors.items():
            is_large = re.fullmatch(rf"(token_embd|{AS_IN_BONSAI})\.weight", name)
            _add_tensor(writer, name, values, kind if is_large else "F32")
    return path


def _add_tensor(writer, name, values, kind):
    if kind in PACKINGS:
        groups = values.reshape(len(values), -1, 128)
        scales = 1.5 * np.abs(groups).mean(axis=-1)
        quants = np.rint(groups / scales[..., None]).clip(-1, 1) + 1
        add_ternary(writer, name, quants.reshape(values.shape).astype(np.uint8), scales.astype(np.float16), kind)
    else:
        stored_kind = gguf.GGMLQuantizationType[kind]
        writer.add_tensor(name, gguf.quantize(values, stored_kind), raw_dtype=stored_kind)


def _rotate(writer, tensors, metadata, names, block_size, changed_keys, mistake):
    """Rotate the embedding and the named `tensors` in place, and write the keys that say so."""
    random = np.random.default_rng(0)
    widths = sorted({tensors[name].shape[-1] for name in (EMBEDDING, *names)})
    choices = [1] if changed_keys.get("sign_mode") == "identity" else [-1, 1]
    signs = {width: random.choice(choices, width).astype(np.int8) for width in widths}
    is_tied = "output.weight" not in tensors
    keys = {
        "version": 2 if is_tied else 1,
        "tied_output": is_tied,
        "block_size": block_size,
        "transform": "normalized-sylvester-walsh-hadamard",
        "axis": "input-last-dimension",
        "sign_mode": "explicit",
        "sign_widths": widths,
        "sign_values": np.concatenate(list(signs.values())).tolist(),
        "weight_names": names,
        "inverse_weight_names": [EMBEDDING],
        "gdn_v_grouped": True,
    } | changed_keys
    for key, value in keys.items():
        if value is not None:
            value_type = gguf.GGUFValueType.UINT32 if type(value) is int else gguf.GGUFValueType.get_type(value)
            writer.add_key_value(f"prism.hadamard.{key}", value, value_type)
    _fold_all(tensors, metadata, {EMBEDDING, *names}, signs, block_size, keys["gdn_v_grouped"], mistake)


def _fold_all(tensors, metadata, folded_names, signs, block_size, groups_heads, mistake):
    transform = _make_transform(block_size)
    match mistake:
        case "no signs":
            signs = dict.fromkeys(signs, 1)
        case "another width's signs":
            signs = {width: signs[max(signs)][:width] for width in signs}
        case "no normalisation":
            transform = np.sign(transform)
        case "half the block size":
            transform = _make_transform(block_size // 2)
        case "unrotated embedding":
            folded_names.remove(EMBEDDING)
        case "unrotated LM head":
            folded_names.remove("output.weight")
        case "rotated input of alpha and beta":
            folded_names |= {name for name in tensors if re.search("ssm_(alpha|beta)", name)}
    for name in folded_names:
        rows = tensors[name]
        if "ssm_out" in name and groups_heads and mistake != "tiled value heads":
            rows = _group_value_heads(rows, metadata, mistake)
        tensors[name] = _fold(rows, signs[rows.shape[-1]], transform, mistake)


def _make_transform(size):
    return np.float32([[(-1) ** (i & j).bit_count() / size**0.5 for j in range(size)] for i in range(size)])


def _fold(rows, signs, transform, mistake):
    if mistake == "signs after the transform":
        return (rows.reshape(-1, len(transform)) @ transform).reshape(rows.shape) * signs
    return ((rows * signs).reshape(-1, len(transform)) @ transform).reshape(rows.shape)


def _group_value_heads(rows, metadata, mistake):
    key_heads = metadata["ssm.group_count"]
    tiled_shape = (metadata["ssm.time_step_rank"] // key_heads, key_heads)
    if mistake == "key heads and group size swapped":
        tiled_shape = tiled_shape[::-1]
    return rows.reshape(len(rows), *tiled_shape, -1).swapaxes(1, 2).reshape(rows.shape)
