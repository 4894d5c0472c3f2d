"""Keeps a pass's logits on the GPU, and transfers only the parts that sampling needs.

A greedy request fetches only the id of the largest logit. With a logit bias, penalties, banned tokens or a grammar it
fetches the 64 largest logits, and with logprobs also the softmax's denominator. If these do not decide the token, as
when the grammar allows none of the 64, that position is fetched in full. So the token is always what all logits would
give. `segments.DeviceLogits` describes the methods.
"""

from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from dspark.models.engines.on_torch.staging import DeviceStaging
from dspark.models.segments import DeviceLogits, Logits, TopLogits


class TorchLogits(DeviceLogits):
    """The `DeviceLogits` of the torch engine.

    `best` is each row's argmax, and `peaks` its logit. `small` is the pinned buffer for top-k results, and `large` for
    whole rows. The pass's pinned buffer cannot be used, because it holds the hidden states for the drafter until the
    next pass.
    """

    def __init__(
        self, logits: Tensor, peaks: Logits, best: list[int], small: DeviceStaging, large: DeviceStaging
    ) -> None:
        self._logits = logits
        self._small = small
        self._large = large
        self.vocab = logits.shape[1]
        self.peaks = peaks
        self.best = best
        self._fetched: dict[int, tuple[Logits, int]] = {}

    @torch.inference_mode()
    def ban(self, ids: np.ndarray, *, has_best: bool) -> None:
        self._logits.index_fill_(1, self._small.upload(ids)[0], -torch.inf)
        if has_best:
            peaks, best = self._logits.max(-1)
            found = self._small.download(peaks.float(), best)
            self.peaks, self.best = found[0].copy(), found[1].tolist()

    @torch.inference_mode()
    def fetch_rows(self, rows: Sequence[int]) -> Logits:
        if missing := [row for row in rows if row not in self._fetched]:
            found = self._logits[self._large.upload(np.array(missing))[0]].float()
            # The staging buffer holds the first rows that were asked for; later ones are rare, and get new memory.
            arrays = found.cpu().numpy() if self._fetched else self._large.download(found)[0]
            self._fetched.update((row, (arrays, place)) for place, row in enumerate(missing))
        if not rows:
            return np.empty((0, self.vocab), np.float32)
        places = [self._fetched[row] for row in rows]
        arrays, first = places[0]
        if all(array is arrays and place == first + i for i, (array, place) in enumerate(places)):
            return arrays[first : first + len(rows)]
        return np.stack([array[place] for array, place in places])

    @torch.inference_mode()
    def top_k(self, rows: Sequence[int], count: int) -> list[TopLogits]:
        found = self._logits[self._small.upload(np.array(rows))[0]].float()
        values, ids = found.topk(min(count, self.vocab))
        masses = found.sub_(values[:, :1]).exp_().sum(-1)
        arrays = (array.copy() for array in self._small.download(ids, values, masses))
        return [TopLogits(*parts) for parts in zip(*arrays, strict=True)]

    @torch.inference_mode()
    def rank_tokens(self, rows: Sequence[int], tokens: Sequence[int]) -> list[tuple[float, int]]:
        chosen, ids = self._small.upload(np.array(rows), np.array(tokens))
        found = self._logits[chosen]
        token_logits = found.gather(1, ids[:, None])
        values, above = self._small.download(token_logits[:, 0].float(), (found > token_logits).sum(-1))
        return list(zip(values.tolist(), above.tolist(), strict=True))
