"""Times a packed target's passes at any context length, without computing a prompt of that length.

`dspark bench step --against` also runs this file as a script, with the Python of the other build. So it may use only
what earlier builds have too. The script takes a `Setup` in JSON as its argument. It writes one line once it is ready,
and then answers each line of its input, a `Pass` in JSON, with the milliseconds that this took.
"""

import json
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from dspark.app.serving import standalone
from dspark.errors import UserError
from dspark.models import saved
from dspark.models.description import PANEL
from dspark.models.engines.packed.cache import PackedCache
from dspark.models.engines.packed.rings import PackedRings
from dspark.models.engines.packed.target import PackedTarget
from dspark.models.segments import Segment, Target
from dspark.targets.loading import load_for_serving
from dspark.targets.source import open_target

TEXT_FILE = Path(__file__).parents[2] / "dspark" / "bench" / "perplexity.txt"
"""Named by its path, so that both builds read the same text."""
COMPUTED_TOKENS = saved.TRANSFER_BLOCK
"""The positions of a slot that are really computed. The others are copies."""


@dataclass(frozen=True, slots=True)
class Setup:
    """The target, its options as `dspark serve` names them, and the length of its one slot."""

    target: str
    dtype: str
    quantization: str
    kv_cache_dtype: str
    threads: int | None
    positions: int


@dataclass(frozen=True, slots=True)
class Pass:
    """A pass of `rows` tokens after `context` positions. Its tokens are those of the text from `text_offset` on."""

    context: int
    rows: int
    is_prefill: bool
    text_offset: int = 0


class PassTimer:
    """A target with one slot, whose KV cache is filled up to `positions`."""

    def __init__(self, model: PackedTarget, positions: int, text: Sequence[int]) -> None:
        self.model = model
        self.text = text
        self._cache = model.new_cache(1, positions)
        fill_slot(model, self._cache, 0, positions, tokens_from(text, 0, COMPUTED_TOKENS))

    @classmethod
    def load(cls, setup: Setup) -> PassTimer:
        """Load the target as `dspark serve` does. Raises UserError if it is not packed, or its context is too short."""
        machine = standalone.prepare_options(setup.target, "cpu", setup.dtype, setup.threads, 1, 16, setup.quantization)
        source = open_target(setup.target)
        text = source.tokenizer().encode(TEXT_FILE.read_text("utf-8"))
        model, _ = load_for_serving(
            source,
            device="cpu",
            dtype=machine.dtype,
            quantization=setup.quantization,
            kv_cache_dtype=setup.kv_cache_dtype,
            max_positions=setup.positions,
        )
        packed = as_packed(model)
        if setup.positions > (max_context := packed.description.max_context):
            raise UserError(
                f"the longest context and its pass take {setup.positions} positions, but this target has only "
                f"{max_context}: use a shorter context"
            )
        return cls(packed, setup.positions, text)

    def time_ms(self, one: Pass) -> float:
        """Run a pass as the scheduler would. A prefill chunk cannot be rolled back, and has logits for one row."""
        tokens = tokens_from(self.text, one.text_offset, one.rows)
        rollback_floor = one.context + one.rows if one.is_prefill else None
        segment = Segment(0, one.context, tokens, rollback_floor=rollback_floor)
        logit_rows = [one.rows - 1] if one.is_prefill else None
        _move_state(self._cache, 0, one.context)
        started = time.perf_counter()
        self.model.forward(self._cache, [segment], logit_rows=logit_rows)
        return 1e3 * (time.perf_counter() - started)


def as_packed(model: Target) -> PackedTarget:
    """Return the model as a `PackedTarget`. Raises UserError for a target on another engine."""
    if not isinstance(model, PackedTarget):
        raise UserError("this measures the pass from packed weights: use --dtype packed and a target that has it")
    return model


def fill_slot(model: PackedTarget, cache: PackedCache, slot: int, positions: int, prompt: Sequence[int]) -> None:
    """Fill a slot's first `positions` by computing `prompt`, of `COMPUTED_TOKENS`, and repeating its KV entries.

    The entries must be written, since all untouched pages are one page of zeros, which stays in the CPU's cache.
    """
    model.forward(cache, [Segment(slot, 0, prompt[:positions])], logit_rows=())
    if positions <= COMPUTED_TOKENS:
        return
    _, entries = model.save_kv(cache, slot, COMPUTED_TOKENS)
    for start in range(COMPUTED_TOKENS, positions, COMPUTED_TOKENS):
        end = start + COMPUTED_TOKENS
        model.restore_kv(cache, [saved.encode_header(start, end), entries], slot, min(end, positions), start)
    if isinstance(cache.states, PackedRings):
        ring = cache.states.rows
        entries = ring.save(slot, 0, PANEL)
        for start in range(COMPUTED_TOKENS, ring.length, PANEL):
            ring.restore(entries, slot, start, start + PANEL, start + PANEL)
    _move_state(cache, slot, positions)


def _move_state(cache: PackedCache, slot: int, position: int) -> None:
    """Declare that the slot's recurrent state or window stands at `position`. A pass takes as long with any values."""
    if cache.states:
        cache.states.tracker.reset(slot, position, position)


def tokens_from(text: Sequence[int], offset: int, count: int) -> list[int]:
    """Return `count` tokens of the text, which starts again at its end."""
    return [text[index % len(text)] for index in range(offset, offset + count)]


def _serve_passes() -> None:
    timer = PassTimer.load(Setup(**json.loads(sys.argv[1])))
    sys.stdout.write("ready\n")
    sys.stdout.flush()
    for line in sys.stdin:
        sys.stdout.write(f"{timer.time_ms(Pass(**json.loads(line)))}\n")
        sys.stdout.flush()


if __name__ == "__main__":
    _serve_passes()
