"""The serving drafter computes what the training drafter was trained to compute, whatever its cache held before."""

import numpy as np
import pytest
import torch
from torch.nn import functional as F

from dspark.drafters.blocks.drafter import BlockDrafter
from dspark.drafters.blocks.on_torch.drafter import DrafterNetwork
from dspark.drafters.draft_window import SlidingDraftWindow
from dspark.drafters.kind import ContextError, DraftChain, DraftPolicy
from dspark.models.families import from_hf
from dspark.models.shapes import EMBED
from dspark.random_models.tiny_pair import drafter_config, drafter_weights, hf_config, target_weights
from dspark.training.block_attention import PackedBlockAttention
from dspark.training.dataset import TrainingBatch
from dspark_proto import Lane
from dspark_workers import slots as slots_module
from dspark_workers.slots import DraftSlots

TARGET = from_hf(hf_config())
CONFIG = drafter_config(TARGET)
WEIGHTS = drafter_weights(CONFIG) | {EMBED: target_weights(TARGET)["model.embed_tokens.weight"]}


def serving(slots: int = 3, length: int = 32) -> DraftSlots:
    return DraftSlots(BlockDrafter(DrafterNetwork(CONFIG, WEIGHTS), [], slots, length), slots, length)


def hidden(state: DraftSlots, slots: list[int], anchors: list[int]) -> torch.Tensor:
    """Hidden rows of a whole block for each slot [slots, B, d]."""
    drafter, policy = state._drafter, DraftPolicy(0, 1, Lane.GREEDY)
    drafter.begin([DraftChain(s, CONFIG.block_size, policy, [a]) for s, a in zip(slots, anchors, strict=True)])
    return torch.stack([drafter._blocks[slot][1] for slot in slots])


def training_hidden(taps: torch.Tensor, anchors: list[int], tokens: list[int]) -> torch.Tensor:
    """Hidden rows of blocks [A, B, d] by the training path, all anchors of one sequence at once."""
    network = DrafterNetwork(CONFIG, WEIGHTS, linear=lambda w: lambda x: F.linear(x, w))
    batch = TrainingBatch(taps[None], torch.tensor([anchors]), *[torch.empty(0)] * 6)
    context = network.context_rows(batch.taps)
    places = torch.arange(len(taps))[None]
    kv = [network.context_kv(i, context, places) for i in range(CONFIG.layers)]
    positions = batch.anchors[:, :, None] + torch.arange(CONFIG.block_size)
    ids = torch.full(positions.shape, CONFIG.mask_token_id)
    ids[0, :, 0] = torch.tensor(tokens)
    return network.backbone(ids, positions, PackedBlockAttention(kv, batch.anchors))[0]


@pytest.mark.system
def test_serving_blocks_equal_training_blocks() -> None:
    taps = torch.randn(20, CONFIG.tap_width, generator=torch.Generator().manual_seed(3))
    anchors, tokens = [1, 7, 8, 19], [5, 17, 200, 31]
    expected = training_hidden(taps, anchors, tokens)
    state = serving()
    for expected_block, anchor, token in zip(expected, anchors, tokens, strict=True):
        state.open(1)
        state.extend(1, 0, taps[:anchor])
        torch.testing.assert_close(hidden(state, [1], [token])[0], expected_block, atol=2e-5, rtol=1e-4)


def test_the_anchor_row_sits_at_its_own_position() -> None:
    """Shifting the anchor by one must change the block: a drafter seeded one position early loses its acceptance."""
    taps = torch.randn(9, CONFIG.tap_width, generator=torch.Generator().manual_seed(4))
    right, early = training_hidden(taps, [8], [5]), training_hidden(taps, [7], [5])
    assert not torch.allclose(right, early, atol=1e-3)


def test_rejected_block_rows_are_rewritten_before_they_are_read() -> None:
    taps = torch.randn(12, CONFIG.tap_width, generator=torch.Generator().manual_seed(5))
    state = serving()
    state.open(0)
    state.extend(0, 0, taps[:4])
    hidden(state, [0], [9])  # leaves block rows at positions 4..7
    state.extend(0, 4, taps[4:6])  # two of them were accepted
    again = hidden(state, [0], [10])
    fresh = serving()
    fresh.open(2)
    fresh.extend(2, 0, taps[:6])
    torch.testing.assert_close(again, hidden(fresh, [2], [10]))


def test_a_reopened_slot_remembers_nothing() -> None:
    taps = torch.randn(8, CONFIG.tap_width, generator=torch.Generator().manual_seed(6))
    state = serving()
    state.open(0)
    state.extend(0, 0, 100 * torch.ones(20, CONFIG.tap_width))
    state.open(0)
    state.extend(0, 0, taps)
    fresh = serving()
    fresh.extend(0, 0, taps)
    torch.testing.assert_close(hidden(state, [0], [1]), hidden(fresh, [0], [1]))


def test_a_batch_equals_its_requests_one_by_one() -> None:
    taps = torch.randn(16, CONFIG.tap_width, generator=torch.Generator().manual_seed(7))
    state = serving()
    for slot, end in ((0, 3), (1, 16), (2, 9)):
        state.open(slot)
        state.extend(slot, 0, taps[:end])
    together = hidden(state, [2, 0, 1], [4, 5, 6])
    for row, (slot, anchor) in enumerate(((2, 4), (0, 5), (1, 6))):
        torch.testing.assert_close(together[row], hidden(state, [slot], [anchor])[0], atol=2e-5, rtol=1e-4)


@pytest.mark.parametrize(
    "window",
    [SlidingDraftWindow(8, 4), SlidingDraftWindow(16, 8, 3), SlidingDraftWindow(16, 13), SlidingDraftWindow(1, 1)],
)
def test_a_window_holds_its_opening_and_its_end_whatever_portions_they_came_in(window) -> None:
    random = np.random.default_rng(window.size)
    taps = np.ascontiguousarray(random.standard_normal((200, CONFIG.tap_width), "f4").view(np.uint16)[:, 1::2])
    drafter = BlockDrafter(DrafterNetwork(CONFIG, WEIGHTS), [], 1, window.size)
    state, fresh, end = DraftSlots(drafter, 1, window.size, window, reads_tokens=False), serving(), 0
    state.open(0, 1000)
    while end < 150:
        begin, end = end, end + int(random.choice([1, 1, 2, 5, 30]))
        first = window.first_kept_position(end)
        if window.opening <= begin < first and random.random() < 0.5:
            state.extend(0, 1000 + begin, taps[begin:first, :0])
            begin = first
        state.extend(0, 1000 + begin, taps[begin:end])
        fresh.open(0)
        fresh.extend(0, 0, np.concatenate([taps[: min(window.opening, first)], taps[first:end]]))
        torch.testing.assert_close(hidden(state, [0], [1]), hidden(fresh, [0], [1]), atol=2e-5, rtol=1e-4)


def test_a_text_cannot_take_any_amount_of_memory(monkeypatch) -> None:
    monkeypatch.setattr(slots_module, "LONGEST_TEXT", 40)
    state = serving(length=8)
    state.extend(0, 0, np.zeros((40, CONFIG.tap_width), np.uint16))
    with pytest.raises(ContextError, match="more than 40 tokens"):
        state.extend(0, 40, np.zeros((1, CONFIG.tap_width), np.uint16))


def test_a_gap_in_the_context_is_refused() -> None:
    with pytest.raises(AssertionError, match="ends at 0"):
        serving().extend(0, 2, torch.zeros(1, CONFIG.tap_width))


@pytest.mark.parametrize("slots", [2, 9], ids=["in place", "gathered"])
def test_what_is_no_number_harms_neither_a_neighbour_nor_the_next_request_of_the_slot(slots: int) -> None:
    taps = torch.randn(16, CONFIG.tap_width, generator=torch.Generator().manual_seed(8))
    state = serving(slots)
    state.extend(0, 0, torch.full_like(taps, torch.nan))
    state.extend(1, 0, taps)
    spoilt, neighbour = hidden(state, [0, 1], [4, 5])
    assert spoilt.isnan().all()
    assert neighbour.isfinite().all()
    state.open(0)
    state.extend(0, 0, taps[:2])
    assert hidden(state, [0, 1], [4, 5]).isfinite().all()
