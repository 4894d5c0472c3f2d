"""How layers are divided among pipeline stages, passes into micro-batches, and which options exclude stages."""

from random import Random

import pytest
from typer.testing import CliRunner

from dspark.app.cli import app
from dspark.models.engines.layer_ranges import LayerCost, ModelCosts
from dspark.models.segments import ImageSpan, Segment
from dspark.startup.memory_use import CacheShape
from dspark.startup.stage_cuts import StageCapacity, divide_layers
from dspark_spark.stages import micro_batches
from tests.dspark.parallel.pipelines import FAMILIES

pytestmark = pytest.mark.system

COSTS = ModelCosts([LayerCost(products=100, weight_bytes=90, position_bytes=1)] * 12, LayerCost(100, 200))
SHAPE = CacheShape(slots=1, max_context=10, kv_cache_tokens=10)


@pytest.mark.parametrize(
    ("capacities", "layer_counts", "fits"),
    [
        ([StageCapacity()] * 3, [4, 4, 4], True),
        ([StageCapacity()] * 5, [2, 2, 3, 3, 2], True),
        ([StageCapacity()] * 12, [1] * 12, True),
        ([StageCapacity(speed=2), StageCapacity()], [8, 4], True),
        ([StageCapacity(speed=0.001), StageCapacity()], [1, 11], True),
        ([StageCapacity(speed=2, free_bytes=350), StageCapacity()], [3, 9], True),
        ([StageCapacity(), StageCapacity(free_bytes=450)], [10, 2], True),
        ([StageCapacity(free_bytes=350), StageCapacity(free_bytes=350)], [7, 5], False),
    ],
)
def test_layers_follow_speed_as_far_as_memory_allows(capacities, layer_counts, fits):
    division = divide_layers(COSTS, capacities, SHAPE)
    assert [len(layers) for layers in division.layers] == layer_counts
    assert [layer for layers in division.layers for layer in layers] == list(range(12))
    assert division.fits == fits


def test_noise_in_the_speeds_does_not_move_a_cut():
    costs = ModelCosts([LayerCost(100, 0)] * 64, LayerCost(0, 0))
    for speed in (0.93, 1.08):
        assert divide_layers(costs, [StageCapacity(speed), StageCapacity()], SHAPE).layers[0] == range(32)


def test_a_round_of_one_chat_is_not_cut_but_prompts_and_many_streams_are():
    overhead_tokens = micro_batches.estimate_overhead_tokens(FAMILIES["qwen2"])
    for stage_count in range(2, 9):
        assert micro_batches.choose_size(8, stage_count, overhead_tokens) == 8
        assert micro_batches.choose_size(48, stage_count, overhead_tokens) <= 16
        assert 32 <= micro_batches.choose_size(256 * stage_count, stage_count, overhead_tokens) <= 64
    assert micro_batches.estimate_overhead_tokens(FAMILIES["granite-moe"]) > overhead_tokens


@pytest.mark.parametrize("seed", range(50))
def test_micro_batches_keep_order_floors_and_spans(seed):
    random = Random(seed)
    size = random.choice((8, 16, 48))
    segments = []
    for slot in range(random.randint(1, 4)):
        spans = [ImageSpan(start, random.randint(1, 5), 5) for start in (10, 35, 70) if random.random() < 0.5]
        segments.append(Segment(slot, 10, [slot + 1] * random.choice((90, 99)), random.choice((None, 60)), spans))
    batches = micro_batches.split_pass(segments, size, keeps_spans_whole=True)

    def list_places(parts):
        return [(one.slot, one.start + index) for one in parts for index in range(len(one.tokens))]

    assert list_places(piece for batch in batches for piece in batch) == list_places(segments)
    for batch in batches:
        assert 0 < len(list_places(batch)) <= max(size, 25)
        assert len({piece.slot for piece in batch}) == len(batch)
        for piece in batch:
            assert piece.rollback_floor == (segments[piece.slot].rollback_floor or 11)
            assert not any(span.start < piece.start < span.end for span in piece.images)


@pytest.mark.parametrize("command", ["serve", "spark"])
@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--tp 2", "does not work with --tensor-parallel-size"),
        ("--rpc 127.0.0.1:1", "does not work with --rpc"),
        ("--distributed-backend shm", "does not work with --distributed-backend shm"),
        ("--rank-exchange compact", "does not work with --rank-exchange"),
        ("--tp-sampler requests", "does not work with --tp-sampler"),
        ("--nnodes 3", "counts the ranks of all nodes"),
    ],
)
def test_options_that_exclude_stages_are_named(command, words, message):
    result = CliRunner().invoke(app, [command, "-pp", "2", *words.split()])
    assert f"--pipeline-parallel-size 2 {message}" in str(result.exception) + result.output
