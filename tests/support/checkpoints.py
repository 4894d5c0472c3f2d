"""Checkpoints as a trainer writes them, good and bad."""

import json
import shutil

import torch
from safetensors.torch import load_file, save_file

WEIGHTS = "model.safetensors"


def write_step(folder, target, seed):
    """Write the target with noise on every tensor of floats, so that a tensor that is not replaced changes logits."""
    shutil.copytree(target, folder)
    noise = torch.Generator().manual_seed(seed)

    def add_noise(weight):
        if weight.dtype not in (torch.float32, torch.bfloat16):
            return weight
        return (weight * (1 + 0.2 * torch.randn(weight.shape, generator=noise))).to(weight.dtype)

    change_tensors(folder, lambda tensors: tensors.update({name: add_noise(w) for name, w in tensors.items()}))
    return folder


def change_tensors(folder, change):
    tensors = load_file(folder / WEIGHTS)
    change(tensors)
    save_file(tensors, folder / "new", metadata={"format": "pt"})
    (folder / "new").replace(folder / WEIGHTS)


def _cut_short(folder):
    content = (folder / WEIGHTS).read_bytes()
    (folder / WEIGHTS).write_bytes(content[: len(content) // 2])


def _fill_half_with_zeros(folder):
    content = (folder / WEIGHTS).read_bytes()
    (folder / WEIGHTS).write_bytes(content[: len(content) // 2].ljust(len(content), b"\0"))


def _change_config(folder):
    config = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(json.dumps(config | {"rms_norm_eps": 0.01}))


def _name_missing_shard(folder):
    (folder / "model.safetensors.index.json").write_text(json.dumps({"weight_map": {"a": "model-2.safetensors"}}))
    (folder / WEIGHTS).rename(folder / "model-1.safetensors")


def write_shards(folder, tensors):
    """Save tensors in two shards with their index. Like transformers, leave any model.safetensors where it is."""
    files = {name: f"model-0000{1 + number % 2}-of-00002.safetensors" for number, name in enumerate(sorted(tensors))}
    for file in set(files.values()):
        save_file({name: tensors[name] for name in files if files[name] == file}, folder / file)
    (folder / "model.safetensors.index.json").write_text(json.dumps({"weight_map": files}))


def _changing(change):
    return lambda folder: change_tensors(folder, change)


_NORM = "model.norm.weight"
DAMAGES = {
    "half-written": (_cut_short, "not a whole safetensors file .*: save it again"),
    "preallocated": (_fill_half_with_zeros, "step is damaged.* zeros"),
    "no-weights": (lambda folder: (folder / WEIGHTS).unlink(), "safetensors file"),
    "no-config": (lambda folder: (folder / "config.json").unlink(), "no config.json: save the whole model"),
    "saved-twice": (lambda folder: write_shards(folder, load_file(folder / WEIGHTS)), "both .* and shards"),
    "missing-shard": (_name_missing_shard, "is missing"),
    "other-config": (_change_config, "another model, with rms_eps 0.01"),
    "missing-tensor": (_changing(lambda tensors: tensors.pop(_NORM)), f"lacks the tensor {_NORM}"),
    "other-shape": (_changing(lambda tensors: tensors.update({_NORM: tensors[_NORM][:-1]})), "has shape"),
    "nan": (_changing(lambda tensors: tensors[_NORM][-1:].fill_(torch.nan)), "NaN or infinite"),
    "infinite": (_changing(lambda tensors: tensors[_NORM][:1].fill_(-torch.inf)), "NaN or infinite"),
}
"""For each way to damage a checkpoint, the function that does it, and a part of the error."""


def write_damaged(folder, target, damage):
    write_step(folder, target, seed=9)
    DAMAGES[damage][0](folder)
    return folder
