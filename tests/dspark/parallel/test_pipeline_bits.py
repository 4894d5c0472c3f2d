"""Pipeline stages compute the logits and the taps of one machine, bit for bit."""

import functools
from contextlib import contextmanager
from copy import replace
from unittest.mock import patch

import numpy as np
import pytest

from dspark.errors import GroupBrokenError
from dspark.models import saved
from dspark.models.config import ModelConfigError
from dspark.models.description import STREAM_MEAN
from dspark.models.engines import layer_ranges, register
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.engines.packed.network import PackedNetwork
from dspark.models.files.stored_tensor import StackedTensors
from dspark.models.segments import FINAL_NORM, ImageSpan, Segment
from dspark.startup.memory_use import CacheShape
from dspark.targets.source import open_target
from dspark_spark.build import TargetLoading
from tests.dspark.parallel.families import PROMPT
from tests.dspark.parallel.pipelines import FAMILIES, LAYERS, divide_evenly, make_source, open_engine, pipeline_of
from tests.dspark.parallel.threads import needs_native

pytestmark = [pytest.mark.system, needs_native]

POSITIONS = 1024
"""A slot of this length has ring buffers, if the model has sliding windows."""


@functools.cache
def source_named(name):
    return make_source(FAMILIES[name])


@contextmanager
def whole_and_staged(make_engine, stage_count, positions=POSITIONS):
    engine = make_engine()
    with pipeline_of(stage_count, make_engine) as pipeline:
        layers = divide_evenly(engine.description.layers, stage_count)
        yield make_engine().load(positions), pipeline.load(engine, positions, layers)


def chat(target, with_image=True, tap_offset=0):
    """Use a target as the engine does, and return the bytes of all its results."""
    description = target.description
    results = []

    def forward(*segments, logit_rows=None):
        taps = [*(layer + tap_offset for layer in range(-1, description.layers)), FINAL_NORM]
        result = target.forward(cache, segments, tap_layers=taps, logit_rows=logit_rows)
        assert np.isfinite(result.logits).any(axis=1).all()
        results.append((result.logits.tobytes(), result.taps.tobytes(), list(result.argmax_ids)))

    embeddings = np.random.default_rng(0).standard_normal((30, description.hidden_size), np.float32)
    images = [ImageSpan(20, 6, 5, embeddings)] if with_image else []
    prompt = [token % description.vocab_size for token in PROMPT]
    with_placeholders = [*prompt[:20], *[1 << 30] * 30, *prompt[50:]] if with_image else prompt
    cache = target.new_cache(3, POSITIONS)
    forward(Segment(0, 0, with_placeholders, 101, images), Segment(1, 0, prompt[:9], 9), logit_rows=[109, 3, 100])
    forward(Segment(1, 9, prompt[:20]), Segment(0, 101, prompt[:5], images=images))
    forward(Segment(1, 10, [7, 8]), Segment(0, 103, [9], images=images))  # both roll drafts back
    entries = target.save_kv(cache, 0, 104)
    state = target.save_state(cache, 0, 104) if description.saves_states else None
    if description.pipeline_stages > 1:  # as the disk tier does
        entries = entries.collect()
        state = state and state.collect()
    if not description.has_group_layout:  # a saved prefix then fits every cut
        results.append([description.layout, *(array.tobytes() for array in (*entries, *(state or ())))])
    target.free_slot(cache, 0)
    target.restore_kv(cache, entries, 2, 104)
    if state:
        target.restore_state(cache, state, 2)
    forward(Segment(2, 104, prompt[:17], images=images))
    forward(Segment(0, 0, prompt[:40], 40), logit_rows=[])
    return results


def check_family(name, stage_count, **options):
    with whole_and_staged(lambda: open_engine(source_named(name), **options), stage_count) as (whole, staged):
        assert chat(staged) == chat(whole)


@pytest.mark.expensive_except("qwen2-*", "qwen3.5-2", "gemma4-3", "muse-glimmer-3")
@pytest.mark.parametrize("stage_count", [2, 3, 8])
@pytest.mark.parametrize("name", FAMILIES)
def test_stages_have_the_bits_of_one_machine(name, stage_count):
    check_family(name, stage_count, quantization="int8")


def test_they_do_with_the_mean_of_the_streams_as_taps():
    with whole_and_staged(lambda: open_engine(source_named("qwen4")), 3) as (whole, staged):
        assert chat(staged, tap_offset=STREAM_MEAN) == chat(whole, tap_offset=STREAM_MEAN) != chat(whole)


@pytest.mark.expensive
@pytest.mark.parametrize("name", ["qwen2", "qwen4", "gemma4"])
@pytest.mark.parametrize("options", [{"kv_cache_dtype": "int8"}, {"dtype": "fp32"}], ids=str)
def test_they_do_with_other_formats_too(name, options):
    check_family(name, 4, **options)


@pytest.mark.slow
@pytest.mark.parametrize("stage_count", range(2, 9))
@pytest.mark.parametrize("name", FAMILIES)
def test_any_number_of_stages_has_those_bits(name, stage_count):
    check_family(name, stage_count)


@pytest.mark.slow
def test_every_published_family_has_those_bits_from_its_files(tmp_path):
    from tests.dspark.models import family_cases

    for name, case in family_cases.CASES.items():
        fields = case.fields | {"max_position_embeddings": POSITIONS, "num_hidden_layers": LAYERS}
        if kinds := fields.get("layer_types"):
            fields["layer_types"] = [*(kinds * LAYERS)[: LAYERS - 1], kinds[2]]
        family_cases.random_model(case._replace(fields=fields)).save_pretrained(tmp_path / name)

        def make_engine(folder=tmp_path / name):
            return register.choose(open_target(str(folder)), ModelEngineOptions(threads=1, pipeline_stages=2))

        if name == "gemma4-small":
            with pytest.raises(ModelConfigError, match="num_kv_shared_layers"):
                make_engine()
            continue
        for stage_count in (2, 8):
            with whole_and_staged(make_engine, stage_count) as (whole, staged):
                assert chat(staged) == chat(whole), f"{name} on {stage_count} stages"
        print(f"{name} has one machine's bits")


@pytest.mark.parametrize("name", ["gemma3", "mistral"])
def test_a_prompt_that_wraps_around_the_ring_buffers_has_those_bits(name):
    with whole_and_staged(lambda: open_engine(source_named(name)), 3) as targets:
        prompt = Segment(0, 0, PROMPT * 7)
        whole, staged = (one.forward(one.new_cache(1, POSITIONS), [prompt], logit_rows=[5, 706]) for one in targets)
        assert targets[1].description.window
        assert whole.logits.tobytes() == staged.logits.tobytes()


def test_suppressed_tokens_stay_suppressed():
    source = make_source(FAMILIES["qwen2"], suppressed_ids=tuple(range(0, 300, 2)))
    with whole_and_staged(lambda: open_engine(source), 2) as (whole, staged):
        assert staged.description.suppressed_ids == source.suppressed_ids()
        assert chat(staged) == chat(whole)


@pytest.mark.expensive
def test_the_cuts_can_move_on_the_same_connections():
    engine = open_engine(source_named("qwen3.5"))
    expected = chat(engine.load(POSITIONS))
    with pipeline_of(2, lambda: open_engine(engine.source)) as pipeline:
        for cut in (4, 1, 4):
            staged = pipeline.load(engine, POSITIONS, [range(cut), range(cut, LAYERS)])
            assert chat(staged) == expected


def test_the_layout_names_kv_transforms_even_if_the_hosts_layers_have_none():
    source = make_source(replace(FAMILIES["qwen2"], qkv_bias=False))
    has_transforms = iter([False, True, True])  # the host's layers, the other stage's, and the whole target's

    def load_with_transforms(engine, *arguments):
        with patch.object(PackedNetwork, "add_kv_transforms", return_value=next(has_transforms)):
            return engine.load_stage(POSITIONS, *arguments) if arguments else engine.load(POSITIONS)

    engine = open_engine(source, kv_cache_dtype="int8")
    cut = divide_evenly(LAYERS, 2)
    last = load_with_transforms(engine, cut[1])
    first = load_with_transforms(engine, cut[0])
    whole = load_with_transforms(engine)
    assert engine.join_stages(last, cut, [first.description.layout]).layout == whole.description.layout
    assert last.description.layout != whole.description.layout


def test_a_stage_of_another_arithmetic_binds_saved_prefixes_to_the_cut():
    engine = open_engine(source_named("qwen3.5"))
    whole = engine.load(POSITIONS)
    other = open_engine(engine.source)
    other.portable_kernels = "avx512"  # as dspark 0.8.0 names them
    layouts = {whole.description.layout}
    with pipeline_of(2, lambda: other) as pipeline:
        for cut in (4, 1):
            staged = pipeline.load(engine, POSITIONS, [range(cut), range(cut, LAYERS)])
            assert chat(staged)[-2:] == chat(whole)[-2:]
            layouts.add(staged.description.layout)
    assert len(layouts) == 3


@pytest.mark.parametrize("name", ["qwen3.5", "gemma3"])
def test_stages_refuse_saved_bytes_of_another_size_and_go_on(name):
    with whole_and_staged(lambda: open_engine(source_named(name)), 2) as (whole, staged):
        cache = whole.new_cache(1, POSITIONS)
        whole.forward(cache, [Segment(0, 0, PROMPT[:40], 40)])
        header, data = whole.save_state(cache, 0, 40)
        huge = saved.encode_header(0, 1 << 60, *[9][: header.nbytes // 8 - 2])
        cache = staged.new_cache(1, POSITIONS)
        for wrong in ([header, data[:-4]], [huge, data], [header[:8], data], [header]):
            with pytest.raises(ValueError, match="saved"):
                staged.restore_state(cache, wrong, 0)
        staged.restore_state(cache, [header, data], 0)


def test_the_facts_name_the_stages_kernels_if_they_differ():
    engine = open_engine(source_named("qwen3.5"))
    other = open_engine(engine.source)
    loading = TargetLoading(engine, POSITIONS, "vocabulary", CacheShape(1, POSITIONS, POSITIONS))
    for other.kernels in ("unusual", engine.kernels):
        with pipeline_of(2, lambda: other) as pipeline:
            loading(pipeline, layers=divide_evenly(LAYERS, 2))
        mixed = {"stage_kernels": f"layers 0-3 unusual, layers 4-7 {engine.kernels}"}
        assert loading.facts == (mixed if other.kernels == "unusual" else {})


def test_a_stage_refuses_layers_that_it_has_not_fetched():
    engine = open_engine(source_named("qwen3.5"))
    with (
        pytest.raises(GroupBrokenError, match="the layers from 0 to 5"),
        pipeline_of(2, lambda: open_engine(engine.source), fetched_layers=range(4)) as pipeline,
    ):
        pipeline.load(engine, POSITIONS, [range(5), range(5, LAYERS)])


@pytest.mark.parametrize("layers", [range(3), range(3, 5), range(5, LAYERS)], ids=str)
def test_a_stage_reads_and_holds_only_its_own_tensors(layers):
    config = FAMILIES["qwen2"]
    source = make_source(config)

    def refuse(_index):
        raise AssertionError("a tensor of another stage was read")

    tensors = dict(source.stored())
    for name, tensor in tensors.items():
        if not layer_ranges.holds_tensor(config, layers, name):
            tensors[name] = replace(tensor, storage=StackedTensors(1, tensor.shape[0], refuse))
    source.stored = tensors.items
    engine = open_engine(source)
    stage = engine.load_stage(POSITIONS, layers)
    costs = engine.list_costs(POSITIONS)
    planned = [costs.layers[layer] for layer in layers] + ([costs.ends] if layers.stop == LAYERS else [])
    assert stage._network.panels.size == pytest.approx(sum(cost.weight_bytes for cost in planned), rel=0.02)
    assert stage.description.position_bytes == sum(cost.position_bytes for cost in planned)


@pytest.mark.parametrize(
    ("changes", "options", "message"),
    [
        ({}, {"pipeline_stages": 9}, "the model has 8 layers.*give at most 8"),
        ({"reusing_layers": 2}, {}, "num_kv_shared_layers"),
        ({"layer_input_size": 32}, {}, "hidden_size_per_layer_input"),
        ({"intermediate_size": 50}, {}, "only the engine packed has pipeline stages.*multiples of 32"),
        ({}, {"engine": "torch", "dtype": "fp32"}, "the engine torch has no pipeline stages"),
        ({}, {"engine": "llama.cpp"}, "the engine llama.cpp has no pipeline stages"),
        ({}, {"n_cpu_moe": 2}, "the engine llama.cpp, which --n-cpu-moe 2 needs, has no pipeline stages"),
        ({}, {"device": "cuda", "dtype": "bf16"}, "does not go with --device cuda"),
    ],
)
def test_what_cannot_be_cut_is_refused_by_name(changes, options, message):
    source = make_source(replace(FAMILIES["qwen2"], **changes))
    with pytest.raises(ModelConfigError, match=rf"^--pipeline-parallel-size \d.*{message}"):
        register.choose(source, ModelEngineOptions(**{"pipeline_stages": 2} | options))
