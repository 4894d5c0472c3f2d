"""`dspark bench step --contexts`: what it counts, what it fills, and its comparison with another build."""

import ctypes
import sys
from copy import replace
from pathlib import Path

import pytest
from typer.testing import CliRunner

from dspark.app.cli import app
from dspark.errors import UserError
from dspark.models.config import DecoderConfig, DeltaNet, MoeConfig
from dspark.models.engines.packed.target import PackedTarget
from dspark.models.segments import Segment
from dspark.native import step_library
from dspark.random_models.tiny_pair import write_target
from tests.benchmarks import packed_probes, step_sweep
from tests.benchmarks.timed_passes import COMPUTED_TOKENS, Pass, PassTimer, Setup, fill_slot
from tests.dspark.models.random_sources import source_of

pytestmark = [
    pytest.mark.system,
    pytest.mark.skipif(step_library.library() is None, reason="the compiled pass is not built"),
]
DENSE = DecoderConfig(64, 64, 2, 4, 2, 32, 64, 1e-5, 2048, True)
WINDOWED = replace(DENSE, windows=(0, 100))
RECURRENT_MOE = replace(
    DENSE,
    experts=MoeConfig(count=8, active=2, width=32),
    delta_net=DeltaNet(layers=(0,), key_heads=1, value_heads=2, key_dim=32, value_dim=32, convolution=4),
)
TEXT = list(range(61))


def packed(config, **options):
    return PackedTarget(config, dict(source_of(config).stored()), threads=1, **options)


def test_a_slot_is_filled_with_copies_of_a_short_prompt():
    model = packed(DENSE, kv_bytes=1)
    cache = model.new_cache(1, 900)
    fill_slot(model, cache, 0, 900, (TEXT * 5)[:COMPUTED_TOKENS])
    first, last = (model.save_kv(cache, 0, start + 128, start)[1] for start in (0, 768))
    assert first.any()
    assert first.tobytes() == last.tobytes()


def test_a_pass_counts_each_chosen_expert_once():
    model = packed(replace(RECURRENT_MOE, delta_net=None))
    one_row_bytes = model.read_weights() - packed_probes.dense_weight_bytes(model)

    def counted(tokens):
        total = ctypes.c_int64()
        packed_probes.count_expert_bytes(model, total)
        model.forward(model.new_cache(1, 2048), [Segment(0, 0, tokens)])
        return total.value

    assert counted([5]) == one_row_bytes > 0
    assert counted([5] * 1100) == one_row_bytes  # an expert's rows then fall into several batches
    assert one_row_bytes < counted(TEXT) <= 4 * one_row_bytes


def test_the_work_of_attention_ends_at_a_window():
    one = Pass(context=1000, rows=2, is_prefill=False)
    assert step_sweep.kv_bytes_read(packed(WINDOWED), one) == (1002 + 100) * 2 * 2 * 32 * 2
    assert step_sweep.attention_products(WINDOWED, one) == (1001 + 1002 + 2 * 100) * 2 * 4 * 32


@pytest.mark.parametrize("config", [WINDOWED, RECURRENT_MOE], ids=["windowed", "recurrent MoE"])
def test_models_with_a_state_run_at_any_context(config):
    passes = step_sweep.passes_of([1000], [3], prefill_tokens=40)
    rows = step_sweep.measure(PassTimer(packed(config), 1040, TEXT), passes, repetitions=2, other=None)
    assert [(row["context"], row["rows"], "attention_ms" in row) for row in rows] == [
        (64, 3, False),
        (64, 40, False),
        (1000, 3, True),
        (1000, 40, True),
    ]
    assert all(("experts_mb" in row) == bool(config.experts) for row in rows)


def test_the_speed_is_over_that_of_the_other_build(monkeypatch):
    class Slow:
        def time_ms(self, one):
            return 30.0

    timer = PassTimer(packed(DENSE), 70, TEXT)
    monkeypatch.setattr(timer, "time_ms", lambda one: 20.0)
    rows = step_sweep.measure(timer, step_sweep.passes_of([8], [1], 0), repetitions=2, other=Slow())
    assert [row["speed_over_other"] for row in rows] == [[1.5] * 3]
    result = {"instructions": "plain", "kv_cache_dtype": "auto", "repetitions": 2, "against": "there", "passes": rows}
    assert step_sweep.as_table(result).split()[-4:] == ["speed", "over", "other", "1.500"]


def test_the_other_build_runs_in_a_process_of_its_own(tmp_path):
    target = write_target(tmp_path, head_dim=32)
    setup = Setup(str(target), "packed", "none", "int8", threads=1, positions=40)
    program = Path(sys.executable).with_name("dspark")
    with step_sweep.started(program, setup) as other:
        assert other.time_ms(Pass(32, 4, is_prefill=False)) > 0
        with pytest.raises(UserError, match="the other build has ended"):
            other.time_ms(Pass(4000, 4, is_prefill=False))


@pytest.mark.parametrize(
    ("arguments", "complaint"),
    [
        ("--contexts 4k", "give numbers from 1"),
        ("--contexts 64 --rows 0", "give numbers from 1 to 4096"),
        ("--contexts 64 --mtp", "neither --mtp nor --slowed"),
        ("--against .", "it needs --contexts"),
    ],
)
def test_bad_options_are_refused(arguments, complaint):
    result = CliRunner().invoke(app, ["bench", "step", *arguments.split()])
    assert result.exit_code == 2
    assert complaint in result.output
