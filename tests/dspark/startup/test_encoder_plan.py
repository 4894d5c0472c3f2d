"""The image encoder in the memory plan: one that dspark has found by itself never costs the target an essential."""

from functools import partial
from pathlib import Path

import pytest

from dspark.images.interface import NoImageEncoder
from dspark.images.mmproj import Mmproj
from dspark.models.engines.device import EngineDevice
from dspark.models.engines.footprint import Footprint, Offload, OffloadedPart
from dspark.startup.encoder_choice import ChosenEncoder, place
from dspark.startup.layout import NO_DRAFTER
from dspark.startup.memory_use import GIB, MemoryAmount
from dspark.startup.plan import make_plan
from dspark.startup.settings import ModelOptions

FILE = Mmproj(Path("mmproj.gguf"), GIB)


def plans(host_gib, vram_gib=0, named=False, mmproj_offload=None):
    """Return the encoder's place, the plan with it, and the plan without it, for a target of 8 GiB."""
    gpu = EngineDevice("GPU0", "a GPU", "gpu", int(vram_gib * GIB), int(vram_gib * GIB), "CUDA")
    offload = Offload([gpu], [OffloadedPart(layers * GIB, layers / 8) for layers in range(9)]) if vram_gib else None
    target = Footprint(
        max_context=32_768, weight_bytes=8 * GIB, position_bytes=1 << 16, has_kv_pool=True, offload=offload
    )
    plan_with = partial(make_plan, target, MemoryAmount(host_gib * GIB), ModelOptions(), NO_DRAFTER, lambda: None)
    chosen = ChosenEncoder(FILE, ModelOptions(mmproj=FILE.path if named else None, mmproj_offload=mmproj_offload))
    placed, plan = place(chosen, target, plan_with, print)
    where = "nowhere" if isinstance(placed, NoImageEncoder) else "GPU" if placed.on_gpu else "host"
    return where, plan, plan_with()


@pytest.mark.parametrize(
    ("host_gib", "vram_gib", "expected"),
    [(32, 0, "host"), (11, 0, "nowhere"), (4, 0, "nowhere"), (32, 24, "GPU"), (32, 11, "host"), (1, 11, "nowhere")],
)
def test_the_encoder_goes_where_the_target_loses_nothing_essential(host_gib, vram_gib, expected):
    where, plan, text_plan = plans(host_gib, vram_gib)
    assert where == expected
    assert plan.gpu_layers == text_plan.gpu_layers
    assert (plan == text_plan) is (where == "nowhere")


def test_the_user_can_decide_where_it_runs(capsys):
    where, plan, text_plan = plans(32, 11, mmproj_offload=True)
    assert (where, plan.fits) == ("GPU", True)
    assert plan.gpu_layers.offloaded < text_plan.gpu_layers.offloaded
    assert plans(32, 24, mmproj_offload=False)[0] == "host"
    assert plans(32, mmproj_offload=True)[0] == "host"
    assert "warning: --mmproj-offload has no effect" in capsys.readouterr().out


def test_its_memory_is_counted_and_a_named_one_stays():
    where, plan, text_plan = plans(12, named=True)
    assert where == "host"
    assert plan.shape.max_context < text_plan.shape.max_context
    assert plan.peak_usage.host_bytes > 9 * GIB + plan.shape.kv_cache_tokens * (1 << 16)
    assert plans(4, named=True)[0] == "host"
