"""The compiled pass against torch's network on the same weights, and the independence of its rows."""

import multiprocessing
import weakref
from copy import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from gguf import GGMLQuantizationType

from dspark.models.config import ModelConfigError
from dspark.models.engines.on_torch.decoder import TargetModel
from dspark.models.engines.on_torch.loading import load_target
from dspark.models.engines.on_torch.target import TorchTarget
from dspark.models.engines.packed.target import PackedTarget
from dspark.models.files.gguf_source import GgufFile
from dspark.models.files.stored_tensor import as_floats
from dspark.models.files.target_source import TargetSource
from dspark.models.segments import Segment
from dspark.native import step_library
from dspark.random_models.tiny_pair import write_target
from dspark.targets.loading import PACKED, PACKED16, load_for_serving
from dspark.targets.source import GgufSource, open_target
from tests.dspark.models.stored import from_tensor

pytestmark = pytest.mark.skipif(step_library.library() is None, reason="the compiled pass is not built")
CASES: dict[str, dict[str, object]] = {
    "llama": {"head_dim": 32},
    "tied": {"head_dim": 32, "tie_word_embeddings": True, "vocab_size": 291},
    "qwen3": {"architecture": "Qwen3ForCausalLM", "head_dim": 64, "num_key_value_heads": 1},
}
TOKENS = [(7 * i) % 251 for i in range(70)]


@pytest.fixture(scope="module", params=CASES)
def source(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> TargetSource:
    directory = tmp_path_factory.mktemp(request.param)
    return open_target(str(write_target(directory, seed=3, scale=0.12, **CASES[request.param])))


def packed(source: TargetSource, **options: object) -> PackedTarget:
    return PackedTarget(source.config, dict(source.stored()), **options)  # type: ignore[arg-type]


def reference(source: TargetSource) -> TargetModel:
    return load_target(source, device="cpu", dtype=torch.float32)


@pytest.mark.parametrize("instructions", step_library.usable_instructions())
def test_logits_and_taps_are_those_of_the_network(source: TargetSource, instructions: str) -> None:
    ours, theirs = packed(source, instructions=instructions), reference(source)
    segments = [Segment(1, 0, TOKENS), Segment(0, 0, TOKENS[:3])]
    found, wanted = (
        model.forward(model.new_cache(2, 128), segments, tap_layers=(-1, 1, 2)) for model in (ours, theirs)
    )
    # Keys and values are halves here: their share of the difference.
    assert torch.allclose(torch.from_numpy(found.logits), wanted.logits, atol=0.03)
    assert torch.allclose(torch.from_numpy(found.hidden), wanted.hidden, atol=0.01)
    assert wanted.taps is not None
    assert torch.allclose(torch.from_numpy(found.taps).view(torch.bfloat16).float(), wanted.taps.float(), atol=0.05)


@pytest.mark.parametrize("logit_rows", [[], [2]])
def test_the_last_layer_is_a_tap_of_rows_without_logits_too(source: TargetSource, logit_rows: list[int]) -> None:
    last, segments = (source.config.layers - 1,), [Segment(0, 0, TOKENS)]
    found, wanted = (
        model.forward(model.new_cache(1, 128), segments, tap_layers=last, logit_rows=logit_rows).taps
        for model in (packed(source), reference(source))
    )
    torch.testing.assert_close(torch.from_numpy(found).view(torch.bfloat16), wanted, atol=0.05, rtol=2**-7)


@pytest.mark.expensive_except("*-2")
@pytest.mark.parametrize("threads", [1, 2, 5])
@pytest.mark.parametrize("instructions", step_library.usable_instructions())
def test_the_pass_names_the_first_of_the_largest_logits(source: TargetSource, instructions: str, threads: int) -> None:
    def run(change):
        stored = dict(source.stored())
        name = "lm_head.weight" if "lm_head.weight" in stored else "model.embed_tokens.weight"
        stored[name] = from_tensor(change(torch.tensor(as_floats(stored[name]))))
        model = PackedTarget(source.config, stored, instructions=instructions, threads=threads)
        return model.forward(model.new_cache(1, 128), [Segment(0, 0, [token % 200 for token in TOKENS])])

    def last_is(value):
        return lambda head: torch.cat([head[:-1], torch.full_like(head[:1], value)])

    plain = run(lambda head: head)
    assert plain.argmax_ids == plain.logits.argmax(1).tolist()
    # Every value stands in each thread's share, and the padding of 0 is larger than all of some rows.
    for period in (1, 37):
        tied = run(lambda head, period=period: head[torch.arange(len(head)) % period])
        assert tied.argmax_ids == tied.logits.argmax(1).tolist()
        assert max(tied.argmax_ids) < period
    assert set(run(last_is(torch.nan)).argmax_ids) == {-1}


def test_a_row_has_the_same_bits_in_any_company(source: TargetSource) -> None:
    model = packed(source)
    cache = model.new_cache(4, 128)
    whole = model.forward(cache, [Segment(0, 0, TOKENS)]).logits.copy()
    for position, token in enumerate(TOKENS[:40]):
        others = [Segment(2, position, TOKENS[:3]), Segment(3, 0, TOKENS[: position % 7 + 1])]
        result = model.forward(cache, [*others, Segment(1, position, (token,))], logit_rows=[3 + position % 7 + 1])
        assert np.array_equal(result.logits[0], whole[position])
    block = model.forward(cache, [Segment(1, 40, TOKENS[40:46])])
    assert np.array_equal(block.logits, whole[40:46])


def test_the_number_of_threads_changes_no_bit(source: TargetSource) -> None:
    results = []
    for threads in (1, 2, 5, 1):
        model = packed(source, threads=threads)
        results.append(model.forward(model.new_cache(1, 128), [Segment(0, 0, TOKENS)]).logits.copy())
    assert all(np.array_equal(result, results[0]) for result in results)


def test_what_rejected_drafts_left_behind_is_not_seen(source: TargetSource) -> None:
    model = packed(source)
    fresh, used = model.new_cache(1, 128), model.new_cache(1, 128)
    model.forward(fresh, [Segment(0, 0, TOKENS[:9])])
    model.forward(used, [Segment(0, 0, TOKENS)])
    wanted = model.forward(fresh, [Segment(0, 9, (5, 6))]).logits.copy()
    assert np.array_equal(model.forward(used, [Segment(0, 9, (5, 6))]).logits, wanted)


OUTSIDE = [Segment(2, 0, (1,)), Segment(-1, 0, (1,)), Segment(0, 127, (1, 2)), Segment(0, -1, (1,)), Segment(0, 0, ())]


@pytest.mark.parametrize("segment", OUTSIDE)
def test_nothing_outside_the_cache_is_touched(source: TargetSource, segment: Segment) -> None:
    model = packed(source, max_positions=128)
    with pytest.raises(ValueError, match=f"slot {segment.slot}, positions {segment.start}"):
        model.forward(model.new_cache(2, 120), [segment])
    with pytest.raises(ValueError, match="token id"):
        model.forward(model.new_cache(2, 120), [Segment(0, 0, (source.config.vocab_size,))])


def test_sizes_without_code_run_on_torch(tmp_path: Path) -> None:
    small = open_target(str(write_target(tmp_path / "small", head_dim=16)))
    model, dtype = load_for_serving(small, device="cpu", dtype=PACKED)
    assert isinstance(model, TorchTarget)
    assert dtype == "fp32"


@pytest.mark.system
def test_the_embedded_target_keeps_its_answers(embedded: GgufSource) -> None:
    exact = load_target(embedded, device="cpu", dtype=torch.float32, max_positions=64)
    ids = embedded.tokenizer().encode("The capital of France is Paris. It lies on the river Seine, and it is known for")
    wanted = exact.forward(exact.new_cache(1, 64), [Segment(0, 0, ids)]).logits.log_softmax(-1)
    for dtype, most in (("fp32", 1e-6), (PACKED16, 1e-4), (PACKED, 2e-2)):
        model, used = load_for_serving(embedded, device="cpu", dtype=dtype, max_positions=64)
        found = torch.from_numpy(model.forward(model.new_cache(1, 64), [Segment(0, 0, ids)]).logits).log_softmax(-1)
        assert (used, isinstance(model, PackedTarget)) == (dtype, True)
        assert dtype != "fp32" or torch.allclose(found, wanted, rtol=0, atol=2e-4)
        assert float((wanted.exp() * (wanted - found)).sum(-1).mean()) < most


@pytest.mark.expensive
@pytest.mark.system
def test_the_reader_finds_what_the_library_finds(embedded: GgufSource) -> None:
    import gguf

    tokens = gguf.GGUFReader(str(embedded.path)).fields["tokenizer.ggml.tokens"].contents()
    assert GgufFile(embedded.path).tokenizer().tokens == tokens


def test_a_packed_target_keeps_no_tensor_of_its_file(source: TargetSource) -> None:
    stored = dict(source.stored())
    held = [weakref.ref(tensor.data) for tensor in stored.values()]
    model = PackedTarget(source.config, stored)
    del stored
    assert [reference for reference in held if reference() is not None] == []
    assert model.config == source.config


def _forked(model: PackedTarget, answer: object) -> None:
    logits = model.forward(model.new_cache(1, 128), [Segment(0, 0, TOKENS)]).logits
    answer.put(logits.sum().item())  # type: ignore[attr-defined]


def test_a_child_process_has_a_team_of_its_own(source: TargetSource) -> None:
    model, before = packed(source), torch.get_num_threads()
    torch.set_num_threads(2)
    try:
        wanted = model.forward(model.new_cache(1, 128), [Segment(0, 0, TOKENS)]).logits.sum().item()
        context = multiprocessing.get_context("fork")
        answer = context.SimpleQueue()
        child = context.Process(target=_forked, args=(model, answer), daemon=True)
        child.start()
        child.join(60)
        assert child.exitcode == 0
        assert answer.get() == wanted
    finally:
        torch.set_num_threads(before)


@pytest.mark.expensive_except("*Q8_0-2", "*Q4_0-1")
@pytest.mark.parametrize("kv_bytes", [1, 2])
@pytest.mark.parametrize("kind", ["F16", "BF16", "Q8_0", "Q4_0", "Q4_1", "Q5_0", "Q5_1"])
@pytest.mark.system
def test_a_block_among_sixteen_has_the_bits_of_its_rows_alone(source, kind, kv_bytes) -> None:
    wanted = int(GGMLQuantizationType[kind])
    stored = {name: replace(t, packed_kind=wanted) if len(t.shape) == 2 else t for name, t in source.stored()}
    for instructions in step_library.usable_instructions():
        model = PackedTarget(source.config, stored, instructions=instructions, kv_bytes=kv_bytes)
        cache = model.new_cache(17, 64)
        alone = [model.forward(cache, [Segment(16, i, TOKENS[i : i + 1])]).logits.tobytes() for i in range(48)]
        model.forward(cache, [Segment(slot, 0, TOKENS[: 24 + slot]) for slot in range(16)], logit_rows=())
        blocks = [Segment(slot, 24 + slot, TOKENS[24 + slot :][: 1 + slot % 6]) for slot in range(16)]
        rows = [alone[block.start + i] for block in blocks for i in range(len(block.tokens))]
        assert model.forward(cache, blocks).logits.tobytes() == b"".join(rows)


def test_keys_and_values_of_eight_bits_move_logits_a_little(source) -> None:
    models = [load_for_serving(source, device="cpu", dtype=PACKED, kv_cache_dtype=kv)[0] for kv in ("auto", "int8")]
    halves, in_bytes = (model.forward(model.new_cache(2, 128), [Segment(1, 0, TOKENS)]).logits for model in models)
    assert 0 < (halves - in_bytes).std() < 0.03 * halves.std()
    with pytest.raises(ModelConfigError, match="--kv-cache-dtype int8 does not go with --dtype fp32"):
        load_for_serving(source, device="cpu", dtype="fp32", kv_cache_dtype="int8")


def test_logits_of_a_row_that_is_not_there_are_refused(source) -> None:
    model = packed(source)
    with pytest.raises(ValueError, match="row outside the 2"):
        model.forward(model.new_cache(1, 8), [Segment(0, 0, (1, 2))], logit_rows=[2])


def test_the_probe_of_bandwidth_reads_the_weights_that_a_pass_reads(source) -> None:
    model = packed(source)
    matrices = {name: t.data.nbytes for name, t in source.stored() if len(t.shape) == 2}
    looked_up = 0 if source.config.tied_embeddings else matrices["model.embed_tokens.weight"]
    assert model.read_weights() == pytest.approx(sum(matrices.values()) - looked_up, rel=0.02)
