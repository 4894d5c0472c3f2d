"""The drafter in native passes against torch's network on the same weights, and the independence of its blocks."""

from copy import replace
from itertools import pairwise
from pathlib import Path
from unittest.mock import Mock

import gguf
import numpy as np
import pytest
import torch
from gguf import GGMLQuantizationType as Kind

from dspark.drafters.blocks import packed_drafter
from dspark.drafters.blocks.drafter_config import ConvolutionConfig, DrafterConfig, SelectorConfig
from dspark.drafters.blocks.dspark_checkpoint import CheckpointSpec
from dspark.drafters.blocks.on_torch.drafter import DrafterNetwork
from dspark.drafters.blocks.packed_drafter import PackedDrafter
from dspark.drafters.blocks.packed_selector import top_token_ids
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.families import from_hf
from dspark.models.files.stored_tensor import StoredTensor
from dspark.models.shapes import EMBED
from dspark.native import step_library
from dspark.random_models.tiny_pair import drafter_config, drafter_weights, hf_config, target_weights
from tests.dspark.models.stored import from_tensor

pytestmark = pytest.mark.skipif(step_library.library() is None, reason="the compiled pass is not built")
TARGET = from_hf(hf_config(head_dim=32))
CONFIG = drafter_config(TARGET, markov_rank=32)
WEIGHTS = drafter_weights(CONFIG) | {EMBED: target_weights(TARGET)["model.embed_tokens.weight"]}
TAPS = torch.randn(40, CONFIG.tap_width, generator=torch.Generator().manual_seed(2)).to(torch.bfloat16)
ROWS = TAPS.view(torch.int16).numpy().view(np.uint16)
CODED = 0.06
"""Root mean square of what weights and activations of 8 bits may move logits by, relative to their spread."""


def packed(weights: dict[str, torch.Tensor] = WEIGHTS, **changes: object) -> PackedDrafter:
    config = drafter_config(TARGET, markov_rank=32, **changes)
    return PackedDrafter(config, {name: from_tensor(tensor) for name, tensor in weights.items()}, max_positions=64)


@pytest.fixture(scope="module")
def drafter() -> PackedDrafter:
    return packed()


@pytest.fixture(scope="module")
def network() -> DrafterNetwork:
    return DrafterNetwork(CONFIG, WEIGHTS, max_positions=64)


def close(found: np.ndarray, wanted: np.ndarray) -> bool:
    return bool(np.sqrt(np.mean((found - wanted) ** 2)) < CODED * wanted.std())


def test_blocks_are_those_of_the_network(drafter: PackedDrafter, network: DrafterNetwork) -> None:
    answers = []
    for model in (drafter, network):
        contexts = model.new_contexts(3, 48)
        contexts.extend(2, 0, ROWS[:30])
        contexts.extend(2, 30, ROWS[30:37])
        contexts.extend(0, 0, ROWS[9:11])
        blocks = contexts.blocks([(2, 37, 77), (1, 0, 5), (0, 2, 200)], [4, 1, 3])
        answers.append([(np.asarray(base).copy(), np.asarray(hidden).copy()) for base, hidden in blocks])
    for (base, hidden), (wanted_base, wanted_hidden), depth in zip(*answers, (4, 1, 3), strict=True):
        assert base.shape == (depth, CONFIG.draft_vocab_size)
        assert close(base, wanted_base)
        assert close(hidden, wanted_hidden)


@pytest.mark.parametrize("instructions", step_library.usable_instructions() if step_library.library() else ())
@pytest.mark.parametrize("rank", [32, 128, 160])
def test_a_markov_head_of_any_rank_has_the_bits_of_the_general_product(instructions, rank) -> None:
    config = drafter_config(TARGET, markov_rank=rank)
    stored = {name: from_tensor(tensor) for name, tensor in (WEIGHTS | drafter_weights(config)).items()}
    head = PackedDrafter(config, stored, max_positions=64, instructions=instructions)._markov
    base = np.random.default_rng(rank).normal(size=config.draft_vocab_size).astype(np.float32)
    for threads in (1, 2, 3):
        head._threads = threads
        found = head.logits(base, threads)
        assert np.array_equal(found, base + head._panels.product(head._matmul_args.weight, head._row.array[None])[0])


def test_the_short_product_of_a_markov_head_does_not_drop_output_scales() -> None:
    head = packed()._markov
    base = np.zeros(CONFIG.draft_vocab_size, np.float32)
    unscaled = head.logits(base, 1).copy()
    scales = np.full(step_library.padded(len(base)) // step_library.BLOCK, 2, np.float32)
    head._matmul_args.weight.output_scales = scales.ctypes.data
    assert np.array_equal(head.logits(base, 1), 2 * unscaled)


def test_the_markov_head_and_the_confidence_are_those_of_the_network(
    drafter: PackedDrafter, network: DrafterNetwork
) -> None:
    generator = np.random.default_rng(4)
    base = generator.normal(size=CONFIG.draft_vocab_size).astype(np.float32)
    hidden = generator.normal(size=CONFIG.hidden_size).astype(np.float32)
    for previous in (0, 7, TARGET.vocab_size - 1):
        wanted = network.draft_logits((torch.from_numpy(base)[None],) * 2, [previous])
        assert np.abs(drafter.draft_logits((base[None],) * 2, [previous]) - wanted).max() < 0.05
        assert drafter.confidence_logit(hidden, previous) == pytest.approx(
            network.confidence_logit(torch.from_numpy(hidden), previous), abs=0.01
        )


def test_a_block_has_the_same_bits_in_any_company_and_whatever_lay_there(drafter: PackedDrafter) -> None:
    alone = drafter.new_contexts(1, 48)
    alone.extend(0, 0, ROWS[:20])
    ((base, hidden),) = alone.blocks([(0, 20, 3)], [4])
    wanted = base.copy(), hidden.copy()
    shared = drafter.new_contexts(3, 48)
    for slot in range(3):
        shared.extend(slot, 0, ROWS[: 18 - slot])
    shared.blocks([(0, 18, 9), (1, 17, 9)], [4, 2])  # leaves rows where the next context rows belong
    shared.extend(0, 18, ROWS[18:20])
    _, (base, hidden) = shared.blocks([(2, 16, 8), (0, 20, 3)], [3, 4])
    assert np.array_equal(base, wanted[0])
    assert np.array_equal(hidden, wanted[1])


@pytest.mark.parametrize(("room", "calls"), [(256, [[0, 1, 2]]), (30, [[0, 1], [2]]), (0, [[0], [1], [2]])])
def test_prompts_wait_as_far_as_there_is_room(drafter: PackedDrafter, monkeypatch, room, calls) -> None:
    alone = drafter.new_contexts(1, 48)
    alone.extend(0, 0, ROWS[2:22])
    wanted = alone.blocks([(0, 20, 3)], [4])[0][0].copy()
    monkeypatch.setattr("dspark.drafters.blocks.packed_drafter.BUFFERED_PROMPT_ROWS", room)
    monkeypatch.setattr(drafter, "extend", Mock(wraps=drafter.extend))
    contexts = drafter.new_contexts(3, 48)
    for slot in range(3):
        contexts.extend(slot, 0, ROWS[slot : slot + 20])
    assert np.array_equal(contexts.blocks([(2, 20, 3)], [4])[0][0], wanted)
    assert [[slot for slot, _, _ in call.args[1]] for call in drafter.extend.call_args_list] == calls


def test_the_rows_of_a_round_are_taken_in_together_with_the_same_bits(drafter: PackedDrafter, monkeypatch) -> None:
    at_once, by_rounds = drafter.new_contexts(2, 48), drafter.new_contexts(2, 48)
    places = [(0, 23, 3), (1, 22, 4)]
    for slot, end, _ in places:
        at_once.extend(slot, 0, ROWS[slot : slot + end])
        by_rounds.extend(slot, 0, ROWS[slot : slot + 20])
    wanted = [base.copy() for base, _ in at_once.blocks(places, [4, 4])]
    by_rounds.catch_up()
    monkeypatch.setattr(drafter, "extend", Mock(wraps=drafter.extend))
    by_rounds.extend(0, 20, ROWS[:2])  # of a request that has left the slot
    for slot, end, _ in places:
        by_rounds.extend(slot, 20, taps := ROWS[slot + 20 : slot + end].copy())
        taps[:] = 0  # a frame's memory is used again
    assert all(map(np.array_equal, (base for base, _ in by_rounds.blocks(places, [4, 4])), wanted, strict=True))
    assert [call.args[1] for call in drafter.extend.call_args_list] == [[(0, 20, 2)], [(0, 20, 3), (1, 20, 2)]]


def test_the_block_sees_itself_in_both_directions(drafter: PackedDrafter) -> None:
    """The first row of a block must change with a later one: here with the mask token behind the anchor."""
    other = packed(mask_token_id=5)
    rows = []
    for model in (drafter, other):
        contexts = model.new_contexts(1, 48)
        contexts.extend(0, 0, ROWS[:6])
        ((base, _),) = contexts.blocks([(0, 6, 3)], [1])
        rows.append(base.copy())
    assert not np.allclose(rows[0], rows[1], atol=1e-3)


def test_without_a_confidence_head_there_is_no_opinion() -> None:
    headless = {name: tensor for name, tensor in WEIGHTS.items() if not name.startswith("confidence")}
    drafter = packed(headless, confidence_head=False)
    assert drafter.confidence_logit(np.zeros(CONFIG.hidden_size, np.float32), 3) is None


def test_what_does_not_fit_the_slot_is_refused(drafter: PackedDrafter) -> None:
    """Native code writes where it is told."""
    contexts = drafter.new_contexts(1, 16)
    with pytest.raises(ValueError, match="do not fit"):
        contexts.extend(0, 30, ROWS[:20])
    for slot, first, taps in ((1, 0, ROWS[:2]), (0, 47, ROWS[:2]), (0, -1, ROWS[:2]), (0, 0, ROWS[:2, :32])):
        with pytest.raises(ValueError, match=r"do not fit|a row of taps"):  # at once, not with everybody's blocks
            contexts.extend(slot, first, taps)
    with pytest.raises(ValueError, match="do not fit"):
        contexts.blocks([(1, 0, 3)], [4])
    with pytest.raises(ValueError, match="outside the vocabulary"):
        contexts.blocks([(0, 0, TARGET.vocab_size)], [4])


DFLASH2 = {"markov_rank": 0, "confidence_head": False, "draft_vocab_size": TARGET.vocab_size, "first_row": 1}
DFLASH2 |= {"convolution": ConvolutionConfig(3, 16), "selector": SelectorConfig(8, 16)}


def random_drafter(instructions=None, **changes):
    config = drafter_config(TARGET, **{"markov_rank": 32, "max_context": 2048} | changes)
    weights = drafter_weights(config) | {EMBED: WEIGHTS[EMBED]}
    stored = {name: from_tensor(tensor) for name, tensor in weights.items()}
    return PackedDrafter(config, stored, instructions=instructions)


@pytest.mark.parametrize("slides", [False, True])
@pytest.mark.parametrize("windows", [(28, 28), (0, 50), (600, 28)])
def test_a_ring_buffer_gives_the_bits_of_a_cache_that_keeps_everything(windows, slides, monkeypatch):
    """Window and block fill the smallest ring exactly. The prompts are longer than a ring, and cross KV splits."""
    taps = np.tile(ROWS, (40, 1))[np.random.default_rng(0).permutation(1600)]
    ends = [5, 27, 28, 29, 33, 130, 131, 135, 511, 513, 540, 1500, 1503]

    def run(drafter):
        contexts, blocks = drafter.new_contexts(2, 1600), []
        for first, end in pairwise([0, *ends]):
            contexts.extend(0, first, taps[::-1][first:end])
            contexts.extend(1, first, taps[first:end])
            blocks.append(contexts.blocks([(0, end, 4), (1, end, 3)], [1, 4])[1][0].tobytes())
        return blocks

    in_rings = run(random_drafter(windows=windows, window_slides=slides, causal=(1,)))
    whole = random_drafter(windows=windows, window_slides=slides, causal=(1,))
    monkeypatch.setattr(DrafterConfig, "sliding_window", None)
    whole._network.config = replace(whole._network.config, ring_spare_tokens=2048)
    assert in_rings == run(whole)


def test_a_window_bounds_the_memory_of_a_slot():
    cache = random_drafter(windows=(28, 28)).new_contexts(1, 2000)._cache
    assert (cache.saved_bytes(2000), cache.max_extension) == (0, 32)


@pytest.mark.parametrize(("windows", "has_pool"), [((), True), ((0, 28), True), ((28, 28), False)])
def test_only_a_cache_that_grows_with_the_context_is_limited_by_the_pool(windows, has_pool):
    spec = CheckpointSpec(Path(), replace(CONFIG, windows=windows))
    assert spec.footprint(ModelEngineOptions(device="cpu", dtype="packed")).has_kv_pool == has_pool


def dflash2_logits(drafter, others):
    contexts = drafter.new_contexts(1 + others, 48)
    for slot in range(1 + others):
        contexts.extend(slot, 0, ROWS[others - slot : 20])
    places = [(slot, 20 - others + slot, 3 + others - slot) for slot in range(1 + others)]
    block = contexts.blocks(places, [4] * len(places))[-1]
    return np.array([drafter.draft_logits(block, [3, 9, 200, 9][:count]) for count in range(1, 5)])


def test_a_convolution_reads_no_row_of_another_request():
    drafter = random_drafter(**DFLASH2)
    alone = dflash2_logits(drafter, others=0)
    assert np.isfinite(alone).sum(axis=1).tolist() == [16] * 4
    for threads in (1, 3):
        drafter._network.threads = threads
        assert np.array_equal(dflash2_logits(drafter, others=3), alone)


def test_dflash2_has_the_same_bits_with_every_instruction_set():
    found = {dflash2_logits(random_drafter(one, **DFLASH2), 0).tobytes() for one in step_library.usable_instructions()}
    assert len(found) == 1


def test_candidates_are_the_best_tokens_and_of_equal_ones_the_first():
    logits = np.array([1, 3, 1, -np.inf, 1, 2, 1], np.float32)
    assert sorted(top_token_ids(logits, 4)) == [0, 1, 2, 5]
    assert sorted(top_token_ids(logits, 7)) == list(range(7))
    logits[6] = np.nan
    assert [sorted(top_token_ids(logits, count)) for count in (1, 3)] == [[6], [1, 5, 6]]


def test_a_quantised_matrix_keeps_its_format():
    stored = {name: from_tensor(tensor) for name, tensor in WEIGHTS.items()}
    in_8_bits = PackedDrafter(CONFIG, stored, max_positions=64)._network.panels.size
    head = WEIGHTS["lm_head.weight"].numpy()
    stored["lm_head.weight"] = StoredTensor(int(Kind.Q4_0), gguf.quantize(head, Kind.Q4_0), head.shape)
    assert PackedDrafter(CONFIG, stored, max_positions=64)._network.panels.size < in_8_bits


def test_sizes_without_code_are_left_to_torch() -> None:
    assert packed_drafter.is_supported(CONFIG)
    assert not packed_drafter.is_supported(drafter_config(TARGET, markov_rank=8))
    assert not packed_drafter.is_supported(drafter_config(from_hf(hf_config())))
