"""The base class of torch networks that compute all draft positions of a request (a block) in one forward pass.

DSpark and DFlash are such networks. Their context is taps, and a block starts at the last committed token (the anchor).
A *slot* is one request's part of the KV cache, which is called `memory` here.

The abstract methods work on a whole batch. None reads a tensor on the host or has a data-dependent shape, so they can
be captured in a CUDA graph. The remaining methods adapt them to `BlockNetwork`, for the sampler on a CPU.
"""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from dspark.drafters.blocks.block_sizes import BlockSizes


class TorchBlockNetwork[Memory](ABC):
    """A stateless block network, whose KV cache belongs to the caller. Slots, positions and tokens are int64.

    A batch may be padded with entries for an unused slot, so that slot may occur many times in it.
    """

    config: BlockSizes
    device: torch.device
    dtype: torch.dtype
    uses_kernels: bool
    """Whether Triton's kernels have passed a trial on its GPU."""

    @abstractmethod
    def new_memory(self, slots: int, length: int) -> Memory:
        """Allocate the KV cache for `slots` contexts of at most `length` tokens."""

    @abstractmethod
    def clear(self, memory: Memory, slot: int) -> None:
        """Zero the slot, because an attention mask would not hide a NaN that an earlier request has left there."""

    @abstractmethod
    def write_context(self, memory: Memory, taps: Tensor, slots: Tensor, positions: Tensor) -> None:
        """Write KV entries from taps [tokens, tap width]. Each slot's positions ascend, and fit its window."""

    @abstractmethod
    def blocks(self, memory: Memory, slots: Tensor, ends: Tensor, anchors: Tensor, span: int) -> Tensor:
        """Run the forward pass, and return the hidden states [requests, block size, d].

        `ends` are the context lengths, and so the anchors' positions. None exceeds `span`.
        """

    @abstractmethod
    def base_logits(self, hidden: Tensor) -> Tensor:
        """Apply the LM head to `hidden` [..., d]. The result does not depend on any sampled draft."""

    @abstractmethod
    def condition_on_previous(
        self, base: Tensor, hidden: Tensor, previous: Tensor, state: Tensor | None
    ) -> tuple[Tensor, Tensor | None]:
        """Condition one position's `base` logits on the `previous` tokens, as a Markov head's bigram bias does.

        Return the logits [requests, draft vocabulary] and the result of `state_after`.
        """

    def state_after(self, hidden: Tensor, previous: Tensor, state: Tensor | None) -> Tensor | None:
        """Return a recurrent head's state for the next position. The initial state is None, which stands for zeros."""
        return None

    @abstractmethod
    def confidence_logits(self, hidden: Tensor, previous: Tensor) -> Tensor | None:
        """Return the log-odds that each row's draft is accepted, or None without a confidence head."""

    def new_contexts(self, slots: int, length: int) -> HostContexts:
        return HostContexts(self, slots, length)

    @torch.inference_mode()
    def draft_logits(
        self, block: tuple[Tensor, Tensor], previous: Sequence[int], top_k: int = 0, extra_draft_id: int = -1
    ) -> np.ndarray:
        """Return the logits [draft vocabulary] after `previous`, which is the anchor and the drafts so far.

        `block` is one result of `HostContexts.blocks`. Only a sharded network uses `top_k` and `extra_draft_id`.
        """
        base, hidden = block
        last = len(previous) - 1
        tokens = torch.tensor(previous, device=self.device)
        state = None
        # A recurrent head's state is recomputed from the anchor on, instead of stored. These matmuls are tiny.
        for row in range(last):
            state = self.state_after(hidden[None, row], tokens[None, row], state)
        logits, _ = self.condition_on_previous(base[None, last], hidden[None, last], tokens[None, last], state)
        return logits[0].to("cpu", torch.float32, copy=True).numpy()  # The caller writes to the copy.

    @torch.inference_mode()
    def confidence_logit(self, hidden: Tensor, previous: int) -> float | None:
        """Return `confidence_logits` for a single position."""
        logit = self.confidence_logits(hidden[None], torch.tensor([previous], device=self.device))
        return None if logit is None else float(logit)


class HostContexts:
    """The `DrafterKvCache` of a `TorchBlockNetwork`, for a sampler on the host."""

    def __init__(self, network: TorchBlockNetwork[Any], slots: int, length: int) -> None:
        self._network = network
        self._memory = network.new_memory(slots, length)

    @torch.inference_mode()
    def extend(self, slot: int, first: int, taps: np.ndarray | Tensor) -> None:
        """Write KV entries from position `first` on. `taps` [tokens, tap width] are floats, or bf16 as uint16."""
        network = self._network
        end = first + len(taps)
        if first == 0:
            network.clear(self._memory, slot)
        taps = taps[-(network.config.sliding_window or len(taps)) :]  # Only the sliding window, if any, is stored.
        if isinstance(taps, np.ndarray):  # `astype` copies, because torch needs writable memory.
            taps = torch.from_numpy(taps.astype(np.int16)).view(torch.bfloat16)
        positions = torch.arange(end - len(taps), end, device=network.device)
        slots = torch.full_like(positions, slot)
        network.write_context(self._memory, taps.to(network.device, network.dtype), slots, positions)

    def catch_up(self) -> None:
        """Do nothing, because `extend` defers no work."""

    @torch.inference_mode()
    def blocks(self, places: Sequence[tuple[int, int, int]], depths: Sequence[int]) -> list[tuple[Tensor, Tensor]]:
        """Return base logits and hidden states for each (slot, context length, anchor) in `places`."""
        network = self._network
        slots, ends, anchors = torch.tensor(places, device=network.device).unbind(1)
        hidden = network.blocks(self._memory, slots, ends, anchors, max(end for _, end, _ in places))
        draft_hidden_states = [rows[:depth] for rows, depth in zip(hidden, depths, strict=True)]
        base_logits = network.base_logits(torch.cat(draft_hidden_states))  # the head is read once for all
        return list(zip(torch.split(base_logits, list(depths)), draft_hidden_states, strict=True))
