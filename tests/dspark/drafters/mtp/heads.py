"""Loaded MTP heads, alone and in a rig, and the mistakes that tests plant in them."""

import json
import shutil
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from safetensors.torch import load_file, save_file

from dspark.drafters.kind import LoadSettings
from dspark.drafters.mtp import kind as mtp
from dspark.drafters.mtp.drafter import MtpDrafter
from dspark.startup import speculative
from dspark.targets.identity import tokenizer_hash
from dspark.targets.loading import load_for_serving
from dspark.targets.outline import open_outline
from dspark.targets.source import open_target
from dspark_workers import server
from tests.support.rig import Parts
from tests.support.settings import worker_settings

MISTAKES = ("shift", "order of the concatenation", "norms without 1 + w")


class Named(NamedTuple):
    """A pair for `tests.e2e.roles` whose drafter nobody names."""

    target: Path


def load(target, slots=3, length=128, dtype="fp32", device="cpu", where=None, **options):
    loading = LoadSettings(device, dtype, slots, length, 1, **({"stop_below": 0.0} | options))
    return mtp.load(Path(where or mtp.head_location(str(target))), open_outline(str(target)), loading)


def parts_of(target, dtype="packed", depth=3, **options):
    source, config = open_target(str(target)), speculative.SpeculativeConfig(method="mtp", num_speculative_tokens=depth)
    resolved, tokenizer = speculative.resolve(config, str(target), source.config), source.tokenizer()
    model, _ = load_for_serving(source, device="cpu", dtype=dtype, max_positions=1024, threads=1)
    identity = resolved.config.compatibility(source, tokenizer_hash(tokenizer))
    return Parts(
        model, tokenizer, resolved, None, None, identity, lambda *sizes: load(target, *sizes, dtype, **options)
    )


def published(directory):
    """Its tensors in fp32, and its text model's config."""
    weights = {name: one.float() for name, one in load_file(directory / "model.safetensors").items()}
    return weights, json.loads((directory / "config.json").read_text())["text_config"]


def with_mistake(mistake, target, directory, monkeypatch):
    """A target for which dspark computes what it would with that mistake in its code."""
    shutil.copytree(target, directory)
    weights, _ = published(target)
    if mistake == "shift":
        add_taps, held = MtpDrafter.add_taps, {}

        def one_late(self, slot, first, taps):
            rows = np.concatenate([held[slot] if first else taps[:1], taps])
            held[slot] = rows[-1:]
            add_taps(self, slot, first, rows[:-1])

        monkeypatch.setattr(MtpDrafter, "add_taps", one_late)
    elif mistake == "order of the concatenation":
        weights["mtp.fc.weight"] = torch.cat(weights["mtp.fc.weight"].chunk(2, 1)[::-1], 1)
    else:
        weights |= {name: one - 1 for name, one in weights.items() if name.startswith("mtp.pre_fc_norm")}
    save_file(weights, directory / "model.safetensors")
    return directory


def of_worker(target, drafter=None, **settings):
    drafter = None if drafter is None else Path(drafter)
    return server.find_drafter(worker_settings("tcp://127.0.0.1:0", str(target), drafter, **settings))
