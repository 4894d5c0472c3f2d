"""The heads that `dspark serve` starts count in its memory."""

from copy import replace
from types import SimpleNamespace

import pytest

from dspark.app.serving import model_setup, standalone
from dspark.drafters.mtp import network
from dspark.drafters.mtp.stored import head_of, with_shared_matrices
from dspark.models.engines.device import EngineDevice
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.engines.footprint import Offload, OffloadedPart
from dspark.startup import memory
from dspark.startup.settings import ModelOptions
from dspark.targets.outline import open_outline
from tests.dspark.startup.large_model import GIB, LLAMA_8B, engine, pair_of


@pytest.fixture
def planned(dense, monkeypatch, capsys):
    """Plan for a target of 15 GiB whose head has 2.4 GiB in bf16. A plan returns its model, pair and output."""

    def plan(gib, speculative="{}", workers=1, gpu_gib=0, **options):
        real = standalone.open_pair(ModelOptions(str(dense), dtype="fp32"), speculative, lambda line: None)
        head = replace(real.drafter, config=replace(real.drafter.config, sizes=replace(LLAMA_8B, layers=1)))
        monkeypatch.setattr(memory, "free_memory", lambda device, total: gib * GIB)
        machine = ModelOptions(**{"dtype": "bf16", "device": "cuda"} | options)
        target = engine(LLAMA_8B, machine.device)
        if gpu_gib:  # as llama.cpp has it
            gpus = [EngineDevice("CUDA0", "a card", "gpu", gpu_gib * GIB, gpu_gib * GIB, "CUDA")]
            parts = [OffloadedPart(n / 33 * target.weight_bytes(), n / 33) for n in range(34)]
            own = replace(target.footprint(), on_gpu=False, offload=Offload(gpus, parts))
            target.footprint = lambda: own
        model = model_setup.fit(machine, pair_of(target, head, real.speculative, real.is_named), workers=workers)
        return SimpleNamespace(model=model, pair=model.pair, said=capsys.readouterr().out)

    return plan


@pytest.mark.parametrize(
    ("gib", "options"), [(48, {}), (80, {"device": "cpu"}), (12, {"device": "cpu", "gpu_gib": 32})]
)
def test_each_local_head_shortens_the_context(planned, gib, options):
    alone, beside = (planned(gib, workers=workers, **options) for workers in (0, 4 if "gpu_gib" in options else 1))
    assert beside.pair.drafter
    assert beside.model.shape.max_context < alone.model.shape.max_context


def test_a_head_on_llama_cpps_gpu_leaves_it_fewer_layers(planned):
    plans = [planned(20, '{"method": "mtp"}', workers, gpu_gib=19) for workers in (0, 1)]
    assert plans[0].model.gpu_layers.offloaded == 33 > plans[1].model.gpu_layers.offloaded


@pytest.mark.parametrize(
    ("gib", "options", "has_room"),
    [
        (26, {}, True),
        (22, {}, False),
        (26, {"workers": 2}, False),
        (24, {"max_context": 8192, "slots": 8}, False),
        (17, {"device": "cpu"}, False),
        (20, {"gpu_gib": 20}, False),
        (8, {"device": "cpu", "gpu_gib": 24}, True),
        (2, {"device": "cpu", "gpu_gib": 24}, False),
    ],
)
def test_a_head_that_nobody_named_is_left_out_where_it_has_no_room(planned, gib, options, has_room):
    plan = planned(gib, **options)
    assert (plan.pair.drafter is not None, plan.pair.speculative.is_prompt_lookup) == (has_room, not has_room)
    assert ("insist with --drafter mtp" in plan.said) != has_room
    assert planned(gib, '{"method": "mtp"}', **options).pair.drafter


def test_the_count_is_that_of_the_tensors_that_a_worker_loads(dense):
    head = head_of(outline := open_outline(str(dense)))
    stored = sum(one.data.nbytes for one in with_shared_matrices(head, outline).values())
    assert network.footprint(head.config, ModelEngineOptions(dtype="bf16")).weight_bytes == pytest.approx(
        stored, rel=0.02
    )
