"""Which of the planner's compromises are worth unloading another model."""

from copy import replace

import pytest

from dspark.app.multi_model.fitting import TrialPlanner, is_compromise
from dspark.app.serving import model_setup
from dspark.app.serving.placement import place
from dspark.errors import UserError
from dspark.process.memory import host_memory
from dspark.startup.memory_use import GIB, CacheShape, MemoryAmount
from dspark.startup.plan import ContextChoice, ContextLimit, DrafterFallback, GpuLayers, MemoryPlan
from dspark.startup.settings import ModelOptions, ParallelismOptions

ALL_LAYERS = GpuLayers(40, 40, "CUDA0", is_planned=True, cpu_moe_layers=0, micro_batch_tokens=512)
GOOD_PLAN = MemoryPlan(
    context=ContextChoice(32_768, 131_072, ContextLimit.MEMORY),
    shape=CacheShape(slots=2, max_context=32_768, kv_cache_tokens=32_768),
    prefix_cache_gib=0,
    needed_prefix_cache_gib=0,
    peak_usage=MemoryAmount(GIB),
    fits=True,
    gpu_layers=ALL_LAYERS,
    draft_gpu_layers=None,
    has_int8_kv_cache=False,
    drafter_fallback=None,
)


@pytest.mark.parametrize(
    "loss",
    [
        {"shape": CacheShape(2, 16_384, 32_768), "context": ContextChoice(16_384, 131_072, ContextLimit.MEMORY)},
        {"shape": CacheShape(1, 32_768, 32_768)},
        {"gpu_layers": ALL_LAYERS._replace(offloaded=39)},
        {"gpu_layers": ALL_LAYERS._replace(cpu_moe_layers=1)},
        {"has_int8_kv_cache": True},
        {"drafter_fallback": DrafterFallback.PROMPT_LOOKUP},
    ],
)
def test_a_loss_for_lack_of_memory_is_a_compromise(loss):
    assert not is_compromise(GOOD_PLAN, ModelOptions())
    assert is_compromise(replace(GOOD_PLAN, **loss), ModelOptions())


def test_what_the_user_has_asked_for_is_no_compromise():
    plan = replace(
        GOOD_PLAN,
        context=ContextChoice(1024, 131_072),
        shape=CacheShape(1, 1024, 1024),
        gpu_layers=ALL_LAYERS._replace(cpu_moe_layers=9),
    )
    assert not is_compromise(plan, ModelOptions(max_context=1024, slots=1, n_cpu_moe=9))


def test_only_what_no_eviction_remedies_is_an_error(packed_pair, monkeypatch):
    def plan(**options):
        model = ModelOptions(str(packed_pair.target), **options)
        planner = TrialPlanner(
            options=model,
            speculative="{}",
            place=place(ParallelismOptions()),
            workers=1,
            names_workers=False,
            draft_shortlist=None,
        )
        return planner.plan(planner.choose_pair(model_setup.describe(model)))

    monkeypatch.setattr(host_memory, "_share_bytes", 0)
    assert not plan().is_sufficient
    with pytest.raises(UserError, match="longer than the target's context"):
        plan(max_context=10**6)
    monkeypatch.setattr(host_memory, "memory_limits", lambda: [1000])
    with pytest.raises(UserError, match="exceed this machine's memory"):
        plan()
