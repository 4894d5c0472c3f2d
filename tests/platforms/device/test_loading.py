"""Loading takes the size of the weights on the device and one tensor on the host, and --device is obeyed."""

import weakref
from copy import replace
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import torch
from safetensors.torch import load_file, save_file

from dspark.app.serving import process_setup
from dspark.drafters import draft_model
from dspark.drafters.blocks.checkpoint_network import load_drafter
from dspark.drafters.blocks.stored_drafter import StoredDrafter
from dspark.drafters.kind import LoadSettings
from dspark.models.config import ModelConfigError
from dspark.models.engines.on_torch.loading import as_tensor, load_target, read_weights
from dspark.models.engines.shares import RankShare
from dspark.random_models import tiny_pair as tiny
from dspark.startup.settings import ModelOptions
from dspark.targets.loading import load_for_serving
from dspark.targets.source import open_target
from dspark.training.export import write_checkpoint

pytestmark = pytest.mark.system

ON_GPU = {"device": "cuda", "dtype": "bf16", "max_positions": 16}


@pytest.mark.parametrize("ranks", [1, 2])
def test_a_target_passes_through_the_host_tensor_by_tensor(gpu, tiny_pair, ranks, monkeypatch):
    source, alive, most = open_target(str(tiny_pair.target)), weakref.WeakSet(), []

    def watched(stored):
        alive.add((tensor := as_tensor(stored).clone()).untyped_storage())
        most.append(len(alive))
        return tensor

    share = RankShare.of(source.config, SimpleNamespace(rank=0, size=2)) if ranks > 1 else None
    monkeypatch.setattr("dspark.models.engines.on_torch.loading.as_tensor", watched)
    model = load_target(source, device="cuda", dtype=torch.bfloat16, max_positions=16, share=share)
    assert max(most) <= 2
    assert model.embed.is_cuda
    assert gpu.peak <= 1.05 * sum(2 * tensor.numel() for _, tensor in read_weights(source)) / ranks


def test_a_drafter_places_a_tied_head_once(gpu, tmp_path):
    source = open_target(str(tiny.write_target(tmp_path / "target", tie_word_embeddings=True)))
    config = tiny.drafter_config(source.config, draft_vocab_size=288)
    write_checkpoint(tmp_path / "drafter", config, tiny.drafter_weights(config), torch.arange(288), "")
    file = tmp_path / "drafter" / "model.safetensors"
    own = {
        name: tensor.clone() for name, tensor in load_file(file).items() if name not in ("lm_head.weight", "d2t", "t2d")
    }
    save_file(own, file)
    load_drafter(StoredDrafter(file.parent), source, **ON_GPU)
    joined_mlp = 2 * own["layers.0.mlp.up_proj.weight"].numel()  # its two parts are still there while it is made
    assert 0 < gpu.peak <= 1.05 * 2 * (sum(tensor.numel() for tensor in own.values()) + 288 * 64 + joined_mlp)


LOADERS = {
    "target": lambda pair, source, **how: load_for_serving(source, **how),
    "drafter": lambda pair, source, **how: load_drafter(StoredDrafter(pair.drafter), source, **how),
    "draft model": lambda pair, source, device, dtype, max_positions: draft_model.load(
        pair.target, source, LoadSettings(device, dtype, 1, max_positions, 1)
    ),
}


@pytest.mark.parametrize("load", LOADERS.values(), ids=LOADERS)
def test_whoever_loads_for_a_gpu_turns_cudnn_off_and_refuses_packed_weights(gpu, packed_pair, load):
    source = open_target(str(packed_pair.target))
    torch.backends.cuda.enable_cudnn_sdp(True)
    load(packed_pair, source, **ON_GPU)
    assert not torch.backends.cuda.cudnn_sdp_enabled()
    with pytest.raises(ModelConfigError, match=r"does not go with --device cuda.*use --device cpu"):
        load(packed_pair, source, **ON_GPU | {"dtype": "packed"})


@pytest.mark.parametrize("option", [{"dtype": "packed16"}, {"quantization": "int8"}, {"kv_cache_dtype": "int8"}])
def test_a_role_refuses_what_needs_a_cpu_before_it_starts_anything(option):
    name = next(iter(option)).replace("_", "-")
    with (
        patch("dspark.app.serving.cores.prepare"),
        pytest.raises(ModelConfigError, match=f"^--{name} .* --device cuda:1"),
    ):
        process_setup.prepare(replace(ModelOptions(device="cuda:1"), **option))
