"""The caches of a split model follow its machines: from the memory plan to the limits of a layout."""

import json
import shutil
from itertools import combinations, pairwise
from random import Random
from types import SimpleNamespace

import pytest

from dspark.app.pairing.compute import planning
from dspark.app.pairing.compute.model_sizes import LayoutObstacles
from dspark.app.serving import common_kv, model_setup, placement
from dspark.models.engines.layer_ranges import LayerCost, ModelCosts
from dspark.process.memory import host_memory
from dspark.startup import memory
from dspark.startup.memory_use import CacheShape
from dspark.startup.settings import ModelOptions, ParallelismOptions
from dspark.startup.stage_cuts import StageCapacity, can_hold, count_layer_bytes, divide_layers
from tests.dspark.app.pairing.layouts import make_machine

NO_DRAFTS = '{"num_speculative_tokens": 0}'
MODEL_CONTEXT = 65_536


@pytest.fixture(scope="module")
def target(packed_pair, tmp_path_factory):
    folder = shutil.copytree(packed_pair.target, tmp_path_factory.mktemp("long") / "target")
    config = json.loads((folder / "config.json").read_bytes()) | {"max_position_embeddings": MODEL_CONTEXT}
    (folder / "config.json").write_text(json.dumps(config), encoding="utf-8")
    return folder


@pytest.fixture
def resolve_on_small_host(target, monkeypatch):
    """Resolve the model on a machine that has room for it with about 4,096 tokens."""

    def resolve(place=None, may_get_stages=False, **options):
        options = ModelOptions(str(target), threads=1, kv_cache_dtype="f16", **options)
        described = model_setup.describe(options, place)
        footprint = described.engine.footprint()
        free_bytes = int(footprint.weight_bytes + 2 * 4500 * footprint.position_bytes)
        for module in (memory, host_memory):
            monkeypatch.setattr(module, "free_bytes", lambda steady=False: free_bytes)
        return model_setup.resolve(options, described, NO_DRAFTS, place, may_get_stages=may_get_stages)

    return resolve


def make_planner(model):
    verifier = SimpleNamespace(model=model, drafts_locally=False)
    return planning.make_planner(verifier, None, LayoutObstacles("forced", None), is_forced=True)


def test_forced_stages_lengthen_the_short_context_of_a_model_that_fits(resolve_on_small_host):
    alone = resolve_on_small_host()
    assert alone.planned == alone.largest
    planner = make_planner(resolve_on_small_host(may_get_stages=True))
    assert not planner.needs_guests
    assert planner.limit_caches(None) == alone.planned
    limits = planner.limit_caches(planner.choose([make_machine()]))
    assert alone.shape.max_context < limits.max_context <= limits.kv_cache_tokens


def test_a_given_context_does_not_grow(resolve_on_small_host):
    planner = make_planner(resolve_on_small_host(may_get_stages=True, max_context=1000))
    assert planner.limit_caches(planner.choose([make_machine()])).max_context == 1000


def test_a_small_guest_limits_the_caches_of_a_large_host(target):
    options = ModelOptions(str(target), threads=1, max_context=1024, slots=8, prefix_cache_gib=0.1)
    planner = make_planner(model_setup.resolve(options, model_setup.describe(options), NO_DRAFTS))
    layer = planner.sizes.costs.layers[0]
    usable_bytes = layer.weight_bytes + 3000 * layer.position_bytes
    layout = planner.choose([make_machine(usable_gib=usable_bytes / 2**30, speed=0.01)])
    limits = planner.limit_caches(layout)
    assert len(layout.layers[0]) == 1
    assert limits.kv_cache_tokens >= 1024
    assert 1024 < limits.kv_cache_tokens + limits.offload_bytes / planner.sizes.position_bytes <= 3000


def test_node_zero_leaves_the_context_open_until_the_nodes_are_measured(resolve_on_small_host, monkeypatch):
    place = placement.place(ParallelismOptions(nnodes=2, pipeline_parallel_size=2, master_addr="127.0.0.1"), {})
    model = resolve_on_small_host(place)
    assert model.planned.max_context < model.shape.max_context

    other_replicas = common_kv.ReplicaKvAdvice(common_kv.KvSettings(context_tokens=2048, is_int8=False))
    monkeypatch.setenv(common_kv.VARIABLE, other_replicas.as_variables()[common_kv.VARIABLE])
    assert resolve_on_small_host(place).shape.max_context == 2048


@pytest.mark.parametrize("seed", range(4))
def test_a_division_is_found_exactly_if_some_cut_fits(seed):
    random = Random(seed)
    shape = CacheShape(1, 10, 10)
    verdicts = set()
    for _ in range(50):
        layers = [LayerCost(1, random.randint(1, 30), random.randint(0, 2), 0, random.randint(1, 30)) for _ in range(7)]
        costs = ModelCosts(layers, LayerCost(1, 5))
        guests = [StageCapacity(1, random.randint(5, 150), random.randint(5, 150)) for _ in range(random.randint(1, 3))]
        capacities = [*guests, StageCapacity(1, random.randint(30, 100))]

        def holds(capacity, ends, layers=layers):
            own = layers[slice(*ends)]
            needed_bytes = sum(count_layer_bytes(layer, shape) for layer in own) + (5 if ends[1] == 7 else 0)
            return needed_bytes <= capacity.free_bytes and sum(one.file_bytes for one in own) <= capacity.disk_bytes

        all_cuts = combinations(range(1, 7), len(guests))
        fits = any(all(map(holds, capacities, pairwise([0, *cuts, 7]), strict=True)) for cuts in all_cuts)
        assert can_hold(costs, capacities, shape) == divide_layers(costs, capacities, shape).fits == fits
        verdicts.add(fits)
    assert verdicts == {True, False}
