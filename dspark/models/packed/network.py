"""A decoder whose weights stay packed, and the native passes over it: what a target and a drafter have in common.

The weights keep the codes and scales of their file (see `dspark/native/step/panels.h`), activations are integers within
blocks of 32, keys and values are floats, halves or bytes. A row's bits depend on its request alone.
"""

from __future__ import annotations

import ctypes
import mmap
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

import numpy as np

from dspark.models import rotary
from dspark.models.config import RopeScaling
from dspark.models.files.stored_tensor import StoredTensor, as_floats
from dspark.models.packed import step_library
from dspark.models.packed.step_library import BLOCK, padded
from dspark.models.packed.weights import Buffer, Panels, address_of, anonymous_memory
from dspark.models.segments import ForwardResult, Segment
from dspark.models.shares import Share
from dspark.native import kernels

_PROJECTIONS = {
    "q": "self_attn.q_proj",
    "k": "self_attn.k_proj",
    "v": "self_attn.v_proj",
    "out": "self_attn.o_proj",
    "gate": "mlp.gate_proj",
    "up": "mlp.up_proj",
    "down": "mlp.down_proj",
}


class Sizes(Protocol):
    """What the configs of targets and drafters both say."""

    @property
    def hidden_size(self) -> int: ...
    @property
    def layers(self) -> int: ...
    @property
    def heads(self) -> int: ...
    @property
    def kv_heads(self) -> int: ...
    @property
    def head_dim(self) -> int: ...
    @property
    def intermediate_size(self) -> int: ...
    @property
    def vocab_size(self) -> int: ...
    @property
    def rms_eps(self) -> float: ...
    @property
    def rope_theta(self) -> float: ...


@dataclass(frozen=True, slots=True)
class Names:
    """How the tensors of a checkpoint are called. head: the embedding's name where both are one."""

    layers: str
    embedding: str
    norm: str
    head: str


@dataclass(frozen=True, slots=True)
class Arithmetic:
    """Where a network departs from a Llama, beyond what its tensors show. `DecoderConfig` explains the fields."""

    windows: tuple[int, ...] = ()
    window_rope_theta: float | None = None
    unrotated_layers: tuple[int, ...] = ()
    query_scale: float = 1.0
    embedding_scale: float = 1.0
    gelu: bool = False


@dataclass(frozen=True, slots=True)
class PassResult(ForwardResult):
    """hidden: what the head read, [rows asked for, d]."""

    hidden: np.ndarray


def is_supported(config: Sizes) -> bool:
    """Whether the native passes have code for these sizes, and this machine has the library."""
    widths = (config.hidden_size, config.intermediate_size, config.head_dim)
    return step_library.library() is not None and all(n % BLOCK == 0 for n in widths) and config.head_dim <= 256


class PackedCache:
    """Keys and values of every slot, allocated once. Memory is taken as positions are written.

    number_bytes: 4 for floats, 2 for halves, 1 for codes with a scale for each position and head.
    """

    def __init__(self, config: Sizes, slots: int, length: int, *, number_bytes: int = 2) -> None:
        self.slots, self.length, in_bytes = slots, padded(length), number_bytes == 1
        heads = config.layers * slots * config.kv_heads * self.length
        size = heads * config.head_dim * number_bytes
        self._memory = anonymous_memory(2 * size + (8 * heads if in_bytes else 0))
        keys = address_of(self._memory)
        scales = keys + 2 * size if in_bytes else None
        self.description = step_library.KeyValues(keys, keys + size, scales, slots, self.length, number_bytes)
        self._head_dim, self._item = config.head_dim, f"u{number_bytes}"
        self._parts = [part.reshape(slots, -1) for part in np.split(np.frombuffer(self._memory, "B"), [size, 2 * size])]

    def copy_rows(self, source: int, slot: int, count: int, columns: int) -> None:
        """See `Target.copy_rows`. columns: of a panel; `native/step/attention.h` has the layout."""
        keys, values, scales = self._parts
        end = count + -count % columns  # the keys of a panel's positions are interleaved
        for part, item, width in ((keys, self._item, self._head_dim), (values, self._item, columns), (scales, "f4", 1)):
            if part.size:
                rows = part.view(item).reshape(self.slots, -1, self.length, width)
                rows[slot, :, :end] = rows[source, :, :end]

    def free_slot(self, slot: int) -> None:
        """See `Target.free_slot`. A page that it shares with another slot stays."""
        offset = 0
        for part in self._parts:
            start, end = offset + slot * part.shape[1], offset + (slot + 1) * part.shape[1]
            start, end = start + -start % mmap.PAGESIZE, end - end % mmap.PAGESIZE
            if start < end:
                self._memory.madvise(mmap.MADV_DONTNEED, start, end - start)
            offset += part.size


class PackedNetwork:
    """The weights and the native calls. Not thread-safe: one thread owns it.

    stored: tensors of the checkpoint. vocabulary: rows of the head. whole_block: new rows of a request see each other
    in both directions. narrow: projections, and "head", whose activations may have 8 bits. instructions: one of
    `step_library.usable_instructions()`. threads: by default `step_library.threads()`. share: what part of a larger
    network config and tensors are.
    """

    def __init__(
        self,
        config: Sizes,
        stored: Mapping[str, StoredTensor],
        names: Names,
        *,
        positions: int,
        vocabulary: int,
        rope_scaling: RopeScaling | None = None,
        arithmetic: Arithmetic | None = None,
        whole_block: bool = False,
        narrow: frozenset[str] = frozenset(),
        instructions: str | None = None,
        threads: int | None = None,
        share: Share | None = None,
    ) -> None:
        self.config, self.positions, self.threads = config, positions, threads or step_library.threads()
        self.panels = Panels(stored, instructions)
        self._stored, self._narrow, self._rope_scaling = stored, narrow, rope_scaling
        self._kept: list[object] = []
        self._numbers, self._places, self._scratch = Buffer(np.int32), Buffer(np.int64), Buffer(np.uint8)
        self._taps, self._logits, self._hidden = Buffer(np.uint16), Buffer(np.float32), Buffer(np.float32)
        self._work, self._share = step_library.Pass(), share
        if share is not None:
            ranks, bounds = share.ranks, np.array(share.bounds, np.int64)
            self._kept.append(bounds)
            fields = (*ranks.native_gather(), bounds.ctypes.data, ranks.rank, ranks.size, share.embedded is not None)
            self._work.group = ctypes.pointer(step_library.RankGroup(*fields))
        self._network = self._describe(names, vocabulary, arithmetic or Arithmetic(), whole_block)

    def forget_file(self) -> None:
        """All weights are packed: nothing of the file is needed any more."""
        self._stored = {}
        self.panels.forget_file()

    def run(
        self,
        cache: PackedCache,
        segments: Sequence[Segment],
        *,
        tap_layers: Sequence[int] = (),
        logit_rows: Sequence[int] | None = None,
        best: bool = False,
    ) -> PassResult:
        """One pass over all segments; logits of `logit_rows`, or of every row. best: also find their argmaxes."""
        work, tokens = self._work, [token for segment in segments for token in segment.tokens]
        self._place(cache, [(s.slot, s.start, len(s.tokens)) for s in segments])
        rows, hidden_size, vocabulary = len(tokens), self.config.hidden_size, self._network.vocabulary
        wanted = range(rows) if logit_rows is None else logit_rows
        if self._share is not None and (held := self._share.embedded) is not None:
            tokens = [token - held.start if token in held else -1 for token in tokens]
        elif min(tokens) < 0 or max(tokens) >= self.config.vocab_size:
            raise ValueError("a token id is outside the vocabulary")
        if wanted and not 0 <= min(wanted) <= max(wanted) < rows:
            raise ValueError(f"logits are asked of a row outside the {rows} of the pass")
        numbers = [*tokens, *wanted, *tap_layers]
        count, given = len(wanted), len(numbers)
        room = self._numbers.take(given + count)
        room[:given] = numbers
        width, first = padded(vocabulary), self._numbers.address
        taps = self._taps.take(rows * len(tap_layers) * hidden_size).reshape(rows, -1)
        logits = self._logits.take(count * width).reshape(count, width)
        hidden = self._hidden.take(count * hidden_size).reshape(count, hidden_size)
        work.tokens, work.logit_rows, work.tap_layers = first, first + 4 * rows, first + 4 * (rows + count)
        work.taps, work.logits, work.hidden = self._taps.address, self._logits.address, self._hidden.address
        work.tap_count, work.logit_count, work.best = len(tap_layers), count, first + 4 * given if best else None
        self._call(cache, None)
        if self._share is not None:
            self._share.ranks.check()
        return PassResult(logits[:, :vocabulary], taps, hidden, best=room[given:].tolist() if best else None)

    def extend(
        self,
        cache: PackedCache,
        places: Sequence[tuple[int, int, int]],
        taps: np.ndarray,
        fc: step_library.Matrix,
        norm: int,
    ) -> None:
        """Keys and values of places (slot, start, count) from the target's taps [rows, taps * d], bf16 as uint16.

        fc: taps to hidden rows. norm: address of their norm's weights.
        """
        self._place(cache, places)
        if len(taps) != self._work.rows:
            raise ValueError(f"{len(taps)} rows of taps for {self._work.rows} positions")
        if taps.shape[1] * taps.itemsize != 2 * fc.inputs:
            raise ValueError(f"a row of taps has {taps.shape[1]} values of {taps.dtype}, not {fc.inputs} of bf16")
        taps = np.ascontiguousarray(taps)
        self._call(cache, step_library.Tapped(fc, norm, kernels.address_of(taps)))

    def read_weights(self) -> int:
        """Read as many bytes of the panels as a pass does, and compute nothing; returns how many."""
        embedding, size = self._network.embedding, self.panels.size
        if embedding.panels != self._network.head.panels:
            size -= embedding.outputs * embedding.column_bytes
        self.panels.native.dspark_step_read(self.panels.base, size, self.threads)
        return size

    def only_multiply(self, rows: int) -> int:
        """Do as many products of bytes as a pass of so many rows does, and read nothing; returns how many."""
        c = self.config
        layer = 2 * (c.heads + c.kv_heads) * c.head_dim + 3 * c.intermediate_size
        count: int = rows * c.hidden_size * (c.layers * layer + self._network.head.outputs)
        self.panels.native.dspark_step_only_multiply(self.panels.code, count, self.threads)
        return count

    def vector(self, name: str, paired: bool = False) -> int:
        """Address of a vector in fp32, which stays alive as long as this. paired: of rotary heads."""
        tensor = self._stored[name]
        value = as_floats(tensor).reshape(-1)
        if paired and not tensor.paired:
            value = value.reshape(-1, 2, self.config.head_dim // 2).transpose(0, 2, 1).reshape(-1)
        value = np.ascontiguousarray(value)
        self._kept.append(value)
        return int(value.ctypes.data)

    def _place(self, cache: PackedCache, places: Sequence[tuple[int, int, int]]) -> None:
        """Say where the rows go: (slot, start, count). Native code writes where it is told, so they must fit."""
        room, rows = min(cache.length, self.positions), 0
        fields: list[int] = []
        for slot, start, count in places:
            if not (0 <= slot < cache.slots and start >= 0 and count and start + count <= room):
                raise ValueError(f"slot {slot}, positions {start} to {start + count} do not fit the cache")
            fields += (slot, start, rows, count)
            rows += count
        self._places.take(len(fields))[:] = fields
        self._work.segments, self._work.segment_count, self._work.rows = self._places.address, len(places), rows

    def _call(self, cache: PackedCache, tapped: step_library.Tapped | None) -> None:
        run, work = self.panels.native.dspark_step_pass, self._work
        while needed := run(self.panels.code, self._network, cache.description, work, tapped, self.threads):
            self._scratch.lend(work, needed)

    def _describe(
        self, names: Names, vocabulary: int, arithmetic: Arithmetic, whole_block: bool
    ) -> step_library.Network:
        c = self.config
        layers = (step_library.Layer * c.layers)()
        self._kept.append(layers)
        angles = window_angles = self._rotations(c.rope_theta, self._rope_scaling)
        if arithmetic.window_rope_theta and arithmetic.windows:
            window_angles = self._rotations(arithmetic.window_rope_theta, None)
        for index, layer in enumerate(layers):
            self._pack_layer(layer, f"{names.layers}{index}.")
            layer.window = arithmetic.windows[index] if arithmetic.windows else 0
            if index not in arithmetic.unrotated_layers:
                layer.cosine, layer.sine = window_angles if layer.window else angles
        head = self.panels.matrix(names.head, narrow="head" in self._narrow)
        return step_library.Network(
            layers=layers,
            norm=self.vector(names.norm),
            embedding=head if names.head == names.embedding else self.panels.matrix(names.embedding),
            head=head,
            layer_count=c.layers,
            hidden=c.hidden_size,
            heads=c.heads,
            kv_heads=c.kv_heads,
            head_dim=c.head_dim,
            intermediate=c.intermediate_size,
            vocabulary=vocabulary,
            positions=self.positions,
            whole_block=whole_block,
            gelu=arithmetic.gelu,
            epsilon=c.rms_eps,
            embedding_scale=arithmetic.embedding_scale,
            query_scale=arithmetic.query_scale,
        )

    def _pack_layer(self, layer: step_library.Layer, prefix: str) -> None:
        layer.input_norm = self.vector(f"{prefix}input_layernorm.weight")
        layer.post_norm = self.vector(f"{prefix}post_attention_layernorm.weight")
        if f"{prefix}self_attn.q_norm.weight" in self._stored:
            layer.q_norm = self.vector(f"{prefix}self_attn.q_norm.weight", paired=True)
            layer.k_norm = self.vector(f"{prefix}self_attn.k_norm.weight", paired=True)
        if f"{prefix}attention_output_norm.weight" in self._stored:
            layer.attention_output_norm = self.vector(f"{prefix}attention_output_norm.weight")
            layer.mlp_output_norm = self.vector(f"{prefix}mlp_output_norm.weight")
        for field, name in _PROJECTIONS.items():
            heads = {"q": self.config.heads, "k": self.config.kv_heads}.get(field, 0)
            setattr(layer, field, self.panels.matrix(f"{prefix}{name}.weight", heads, field in self._narrow))
            if f"{prefix}{name}.bias" in self._stored:
                getattr(layer, field).bias = self.vector(f"{prefix}{name}.bias", paired=bool(heads))

    def _rotations(self, theta: float, scaling: RopeScaling | None) -> tuple[int, int]:
        """Addresses of a layer's `cosine` and `sine` (step.h), which stay alive as long as this."""
        tables = rotary.tables(self.config.head_dim, theta, self.positions, scaling)
        cosine, sine = (table.astype(np.float32) for table in tables)
        cosine, sine = np.repeat(cosine, 2, axis=1), np.stack([-sine, sine], axis=2)
        self._kept += [cosine, sine]
        return cosine.ctypes.data, sine.ctypes.data
