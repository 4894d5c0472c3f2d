"""The toy target as pipeline stages, in place of the packed engine's.

Each pipeline stage has a toy KV cache of its own, and checks it as the whole target does. A row of the residual stream
names its group, its next layer, its slot, its position and its token. So a pipeline stage can tell whether it has got
exactly the rows that are due.
"""

from collections.abc import Callable, Sequence
from copy import replace
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import numpy as np

from dspark.models.engines.layer_ranges import LayerCost, ModelCosts, select_taps
from dspark.models.engines.packed.network import PassResult
from dspark.models.segments import Segment, Target
from tests.lab.sim.ledger import Ledger
from tests.lab.sim.options import Options
from tests.lab.sim.oracle import Committed
from tests.lab.sim.toy_target import ToyTarget, add_states

_ROW_FIELDS = ("group", "next layer", "slot", "position", "token")


@dataclass(slots=True)
class GroupRecord:
    """What the simulator knows of one group, for the checks of all its pipeline stages."""

    number: int
    segments_by_slot: dict[int, Segment] = field(default_factory=dict)
    """The segments of the current pass, before it was cut into micro-batches."""


class ToyStageEngine:
    """What a pipeline uses of a `PackedEngine`. `target` is this rank's copy of the toy target.

    `compute` sleeps for the time of one micro-batch.
    """

    def __init__(
        self, target: ToyTarget, group: GroupRecord, options: Options, ledger: Ledger, compute: Callable[[], None]
    ) -> None:
        self.source = SimpleNamespace(config=target.config)
        self.description = target.description
        self.kernels = "toy"
        self._group = group
        self._ledger = ledger
        self._compute = compute
        self._read_committed_text = target.text
        target.text = self._read_text_with_drafts
        self._target = add_states(target, options, ledger)

    def list_costs(self, _positions: int) -> ModelCosts:
        cost = LayerCost(products=1, weight_bytes=1)
        return ModelCosts([cost] * self.description.layers, ends=cost)

    def load_stage(self, _positions: int, layers: range) -> ToyStage:
        return ToyStage(self._target, layers, self._group, self._ledger, self._compute)

    def join_stages(self, _last: ToyStage, _cut: Sequence[range], _layouts: Sequence[str]) -> None:
        """Return no converter, since a toy cache has no layers."""

    def _read_text_with_drafts(self, slot: int) -> Committed | None:
        """Return what a slot may attend to. A micro-batch can begin within a round, after some of its drafts."""
        text = self._read_committed_text(slot)
        segment = self._group.segments_by_slot.get(slot)
        if text is None or segment is None or segment.start >= len(text.tokens):
            return text
        drafts = segment.tokens[len(text.tokens) - segment.start :]
        return replace(text, tokens=[*text.tokens, *drafts])


class ToyStage:
    """What a pipeline uses of a `PackedStage`. The methods for the KV cache are those of `target`."""

    input_width = len(_ROW_FIELDS)

    def __init__(
        self, target: Target, layers: range, group: GroupRecord, ledger: Ledger, compute: Callable[[], None]
    ) -> None:
        self.description = target.description
        self.whole = target.description
        self._target = target
        self._layers = layers
        self._group = group
        self._ledger = ledger
        self._compute = compute

    def __getattr__(self, name: str) -> Any:
        return getattr(self._target, name)

    def embed(self, _cache: object, segments: Sequence[Segment]) -> np.ndarray:
        self._group.segments_by_slot = {segment.slot: segment for segment in segments}
        return self._make_rows(segments, next_layer=0)

    def forward(
        self,
        cache: object,
        segments: Sequence[Segment],
        *,
        tap_layers: Sequence[int] = (),
        logit_rows: Sequence[int] | None = None,
        residual: np.ndarray,
    ) -> PassResult:
        self._check_input(segments, residual)
        result = self._target.forward(cache, segments, logit_rows=logit_rows)
        self._compute()
        has_tap = bool(select_taps(self.whole.layers, self._layers, tap_layers))
        taps = result.taps if has_tap else result.taps[:, :0]
        output = self._make_rows(segments, self._layers.stop)
        return PassResult(result.logits, taps, output, output, argmax_ids=result.logits.argmax(axis=1).tolist())

    def _check_input(self, segments: Sequence[Segment], residual: np.ndarray) -> None:
        due = self._make_rows(segments, self._layers.start)
        if not np.array_equal(residual, due):
            got_rows = residual.astype(int).tolist()
            due_rows = due.astype(int).tolist()
            self._ledger.violate("stale_accepted", f"the rows {got_rows} were used for {due_rows}, as {_ROW_FIELDS}")

    def _make_rows(self, segments: Sequence[Segment], next_layer: int) -> np.ndarray:
        rows = [
            (self._group.number, next_layer, segment.slot, position, token)
            for segment in segments
            for position, token in enumerate(segment.tokens, segment.start)
        ]
        return np.array(rows, np.float32)
