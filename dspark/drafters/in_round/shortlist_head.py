"""The LM head of an MTP head inside the round, which reads only the weights of its requests' shortlists.

`small_model.shortlist` chooses a request's *pages* of token ids, as in a worker. They are a table on the device, so one
CUDA graph serves every shortlist. The logits of all other tokens are minus infinity.
"""

from collections.abc import Sequence

import torch
from torch import Tensor

from dspark.drafters.proposer import Text
from dspark.drafters.small_model.shortlist import RECENT_TOKENS, Shortlists
from dspark.models.engines.on_cuda.mirror import MirroredTable
from dspark.models.engines.on_torch.linear import Linear
from dspark.models.engines.on_torch.matrix import Matrix

RENEWAL_TOKENS = 32
"""A shortlist is chosen anew after this many tokens, since that takes the host about 0.1 ms.

In between, it gains the page of each anchor. A token outside the list cannot be a draft, so it comes as an anchor.
"""


class ShortlistHead:
    """The product with the target's LM head `weight`, for the `shortlists` of a vocabulary."""

    def __init__(self, weight: Matrix, shortlists: Shortlists, *, uses_kernels: bool) -> None:
        self._weight = weight
        self._shortlists = shortlists
        self._multiply = self._multiply_on_kernels if uses_kernels else self._multiply_on_torch

    def attach(self, slots: int) -> None:
        """Allocate the shortlists of these slots. One more, for padding, stays empty."""
        self._pages = MirroredTable(
            slots + 1, len(self._shortlists.minimal.pages), self._weight.codes.device, torch.int8
        )
        self._renewal_positions = [0] * slots

    def add_request(self, slot: int) -> None:
        self._renewal_positions[slot] = 0

    def stage(self, texts: Sequence[Text]) -> None:
        """Bring the shortlists of these texts up to date. A pending anchor gets its page one round later."""
        shortlists = self._shortlists
        pages = self._pages.edit()
        changed_slots = []
        for slot, tokens, anchor_position, _ in texts:
            anchor_page = tokens[-1] // shortlists.page_size
            if anchor_position >= self._renewal_positions[slot]:
                pages[slot] = shortlists.choose(tokens[-RECENT_TOKENS:], shortlists.minimal).pages
                self._renewal_positions[slot] = anchor_position + RENEWAL_TOKENS
                changed_slots.append(slot)
            elif not pages[slot, anchor_page]:
                pages[slot, anchor_page] = True
                changed_slots.append(slot)
        if changed_slots:
            self._pages.upload(max(changed_slots) + 1, min(changed_slots))

    def __call__(self, hidden: Tensor, slots: Tensor) -> Tensor:
        """Return the logits [requests, vocabulary] of the requests in these slots."""
        return self._multiply(hidden, self._pages.on_device[slots])

    def _multiply_on_kernels(self, hidden: Tensor, pages: Tensor) -> Tensor:
        from dspark.models.engines.on_cuda.kernels import matmul

        shortlists = self._shortlists
        tile = matmul.Tiling.for_gpu(hidden.device, self._weight.format).choose(
            len(hidden), len(shortlists.minimal.ids)
        )
        wanted = matmul.WantedOutputs(pages, shortlists.page_size)
        logits: Tensor = matmul.multiply(
            hidden.contiguous(), self._weight, None, None, None, torch.float32, tile, wanted
        )
        return logits

    def _multiply_on_torch(self, hidden: Tensor, pages: Tensor) -> Tensor:
        logits = Linear(self._weight)(hidden)
        is_unlisted = (pages == 0).repeat_interleave(self._shortlists.page_size, dim=1)
        return logits.masked_fill_(is_unlisted[:, : logits.shape[1]], -torch.inf)
