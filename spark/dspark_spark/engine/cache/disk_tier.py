"""The disk tier of the prefix cache, which keeps prefixes across restarts (`--prefix-cache-dir`).

A file holds one of three things: the KV entries of a *piece* of 256 tokens, the *taps* of those tokens (the hidden
states that a drafter reads), or a hybrid model's recurrent *state*. A *text* is the prompt and the answer of a request.

A request first gets the prefix that is cached in memory. Any longer prefix on disk is then loaded in place of its
prefill, one piece at a time. `prefix_names` finds the files, and `disk_writer` stores new files.

Everything here runs in the engine's thread, and only `close` waits for the disk. `prefix_files` does the I/O.
"""

import logging
import math
import time
from collections import deque
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import suppress
from itertools import takewhile
from typing import cast

from msgspec import Struct, field

from dspark.errors import GroupBrokenError, UserError
from dspark.models.saved import TRANSFER_BLOCK, Saved
from dspark.models.segments import RecurrentTarget, SavingTarget, Target
from dspark.process.hardware.device_health import try_kv_transfer
from dspark_spark.drafting.tap_store import BLOCK
from dspark_spark.engine.cache.disk_writer import MAX_FILES_IN_FLIGHT, MIN_TOKENS, DiskWriter
from dspark_spark.engine.cache.index import CachedText
from dspark_spark.engine.cache.prefix_cache import PrefixCache
from dspark_spark.engine.cache.prefix_files import PrefixFiles
from dspark_spark.engine.cache.prefix_names import KV, STATE, TAPS, PrefixFile, PrefixNames
from dspark_spark.engine.cache.transfers import HostBuffer
from dspark_spark.engine.draft_contexts import DraftContexts
from dspark_spark.engine.sequence import Sequence

FLUSH_TIMEOUT_S = 10.0
"""The time that a shutdown may spend on storing what is left."""
READ_TIMEOUT_S = 15.0
"""The time that a request waits for its next piece, as from a lost network share. The rest is then computed."""

logger = logging.getLogger(__name__)


class _Load(Struct):
    """A hit that is being loaded into a request's slot."""

    sequence: Sequence
    all_names: list[str]
    """The names of all files of the hit, including those that are restored already."""
    remaining: deque[PrefixFile]
    """The files that are left to restore, in order."""
    reads: deque[Future[Saved | None]] = field(default_factory=deque)
    """The reads that have been started. They belong to the first files of `remaining`."""
    state: HostBuffer | None = None
    """The memory that the RAM tier has reserved for the recurrent state. The state is read first, since the rest is
    useless without it, and restored last."""
    read_deadline_s: float = math.inf


class DiskTier:
    """Matches requests against the stored files, loads their hits, and stores what they compute.

    The constructor raises UserError if this target's prefixes cannot be stored.
    """

    def __init__(self, files: PrefixFiles, model: Target, cache: PrefixCache, contexts: DraftContexts | None) -> None:
        target = model.description
        if not (target.copies_prefixes and target.saves_prefixes and target.layout):
            raise UserError("--prefix-cache-dir: this engine cannot save the prefixes of this target: leave it out")
        state_bytes = target.state_bytes(cache.slot_tokens)
        if target.saves_states and cache.ram_tier.capacity_bytes < state_bytes:
            raise UserError(
                "--prefix-cache-dir: this target's states pass through memory, which cannot hold one: "
                f"give more --prefix-cache-gib (at least {math.ceil(100 * state_bytes / 2**30) / 100})"
            )
        self.has_work = False
        """Whether the last `advance` has left something to do."""
        self._files = files
        self._model = model
        self._cache = cache
        cache.has_disk_tier = True
        self._recurrent = target.saves_states
        self._contexts = contexts
        self._taps = contexts.client.taps if contexts else None
        tap_layers = " ".join(map(str, contexts.client.drafter.tap_layers)) if contexts else ""
        earlier_layout_names = None
        if target.earlier_layout:
            earlier_layout_names = PrefixNames(files, target.earlier_layout, cache.hit_alignment, tap_layers)
        self._names = PrefixNames(files, target.layout, cache.hit_alignment, tap_layers, earlier_layout_names)
        # The writer ignores files of the earlier KV layout, so a reused text is stored again in the current layout.
        current_layout_names = PrefixNames(files, target.layout, cache.hit_alignment, tap_layers)
        self._writer = DiskWriter(files, current_layout_names, model, cache, self._taps)
        self._loads: deque[_Load] = deque()
        self._just_copied = False

    @property
    def is_loading(self) -> bool:
        return bool(self._loads)

    def add_request(self, sequence: Sequence) -> None:
        """Start to load the request's hit, if any, and to store its text.

        Call this once it has its KV cache slot and, if it drafts, its `DraftLease`.
        """
        _, text = self._cache.running[sequence.slot]
        self._writer.add_text(text)
        files = self._match(sequence, text)
        if files:
            load = _Load(sequence, [file.name for file in files], deque(files))
            self._loads.append(load)
            sequence.loading = True
            self.has_work = True
            self._try_start(load)

    def store(self, text: CachedText) -> None:
        """Store the missing files of a text that `hand_over` has carried over from the previous target."""
        self._writer.add_text(text)
        self.has_work = True

    def stop_loading(self, sequence: Sequence) -> None:
        """Load nothing more for the request. Its text is still stored."""
        for load in list(self._loads):
            if load.sequence is sequence:
                self._loads.remove(load)
                self._release_state(load)
                for read in load.reads:
                    read.cancel()
        sequence.loading = False

    def advance(self) -> bool:
        """Load one piece, or else store one. Return whether anything was copied.

        While copies in memory are pending too (`TransferQueue`), every second call does nothing, to share the time.
        """
        if self._just_copied and self._cache.transfers.pending:
            self._just_copied = False
            self.has_work = True
            return False
        self._just_copied = self._load_piece() or self._writer.store_piece()
        self.has_work = self._just_copied or bool(self._loads) or self._writer.has_work
        return self._just_copied

    def begin_drain(self) -> None:
        """Store now what would wait for the shutdown, since other servers on the folder take over the conversations."""
        if not self._writer.is_draining:
            self._writer.begin_drain()
            self.has_work = True

    def close(self, flush: bool) -> None:
        """Close the folder, once no request runs. With `flush`, first store what is left, within `FLUSH_TIMEOUT_S`."""
        deadline = time.monotonic() + FLUSH_TIMEOUT_S
        self._writer.stop_postponing()
        with suppress(GroupBrokenError):  # a lost rank takes its share of the remaining prefixes with it
            while flush and time.monotonic() < deadline:
                if not self.advance():
                    self._cache.advance(has_time=True)
                    time.sleep(0.001)
                if not self.has_work:
                    break
        self._files.close()

    # Matching

    def _match(self, sequence: Sequence, text: CachedText) -> list[PrefixFile]:
        """Return the files of the longest hit in loading order, or none if it adds fewer than `MIN_TOKENS`."""
        max_hit = self._cache.align_hit(sequence, sequence.max_hit_tokens)
        kv_files = self._names.find_chain(KV, text, sequence.computed, max_hit)
        if not kv_files:
            return []
        tap_files, end = self._match_taps(sequence, text, kv_files[-1].end)
        for hit in self._list_hits(sequence, end):
            state_files = [self._names.find_file(STATE, text, hit - BLOCK, hit)] if self._recurrent else []
            if state_files and state_files[0].end != hit:  # no state is stored at this position
                continue
            hit_files = [file._replace(end=min(file.end, hit)) for file in (*tap_files, *kv_files) if file.start < hit]
            # The sort is stable, so within a piece the taps stay before the KV entries.
            hit_files.sort(key=lambda file: file.start // TRANSFER_BLOCK)
            return state_files + hit_files
        return []

    def _list_hits(self, sequence: Sequence, end: int) -> Iterator[int]:
        """Yield the positions up to `end` at which a hit may end and is worth loading, in descending order."""
        hit = self._cache.align_hit(sequence, end)
        while hit >= sequence.computed + MIN_TOKENS:
            yield hit
            hit = self._cache.align_hit(sequence, hit - 1)

    def _match_taps(self, sequence: Sequence, text: CachedText, end: int) -> tuple[list[PrefixFile], int]:
        """Return the files with the taps that the drafter needs before `end`, and the longest hit that they allow."""
        if self._taps is None or sequence.lease is None:
            return [], end
        first_needed = max(sequence.computed, self._taps.needed_start(sequence.lease))
        files = self._names.find_chain(TAPS, text, first_needed, end)
        max_hit = files[-1].end if files else min(end, first_needed)
        # A drafter with a context window also reads the first tokens of the text, but can do without them.
        opening_end = self._taps.opening_end
        window_start = files[0].start if files else first_needed
        if sequence.computed < opening_end <= window_start:
            opening = self._names.find_file(TAPS, text, 0, opening_end)
            if opening.end == opening_end:
                files.insert(0, opening)
        return files, max_hit

    # Loading

    def _try_start(self, load: _Load) -> None:
        """Start to read, unless the RAM tier has no memory for the state.

        The load then waits for the states that are in transit. If there are none, it ends as a miss.
        """
        if self._recurrent:
            ram_tier = self._cache.ram_tier
            position = load.remaining[0].end
            if not ram_tier.can_reserve_state(position):
                if not ram_tier.find_states_in_transit():
                    self.stop_loading(load.sequence)
                return
            load.state = ram_tier.reserve_state(position)
            ram_tier.pin_state(load.state)
        self._read_ahead(load)

    def _release_state(self, load: _Load) -> None:
        if load.state is not None:
            self._cache.ram_tier.unpin_state(load.state)
            load.state = None

    def _read_ahead(self, load: _Load) -> None:
        load.read_deadline_s = time.monotonic() + READ_TIMEOUT_S
        while len(load.reads) < min(MAX_FILES_IN_FLIGHT, len(load.remaining)):
            file = load.remaining[len(load.reads)]
            unread_count = len(load.remaining) - len(load.reads)
            load.reads.append(self._files.read(file.name, file.keys, load.all_names[-unread_count:]))

    def _load_piece(self) -> bool:
        """Restore one piece that has been read, taking the requests by round robin. Return whether there was one."""
        for _ in range(len(self._loads)):
            self._loads.rotate(-1)
            load = self._loads[-1]
            if self._recurrent and load.state is None:
                self._try_start(load)
                continue
            if self._cache.transfers.is_blocked(load.sequence.slot):
                continue
            # A piece's taps come before its KV entries, and both are restored in one go.
            tap_files = list(takewhile(lambda file: file.kind == TAPS, load.remaining))
            file_count = min(len(tap_files) + 1, len(load.remaining))
            if all(read.done() for read in list(load.reads)[:file_count]):
                self._consume_reads(load, file_count)
                return True
            if time.monotonic() > load.read_deadline_s:
                logger.warning("--prefix-cache-dir has not answered for %g s, so a prompt is computed", READ_TIMEOUT_S)
                self._end_as_miss(load.sequence)
                return True
        return False

    def _end_as_miss(self, sequence: Sequence) -> None:
        """Give up the rest of a hit. The request prefills from where it is, if that is possible."""
        if sequence.lost_state or self._is_inside_chunk(sequence):
            self._cache.transfers.invalidate(sequence.slot)
        self.stop_loading(sequence)

    def _consume_reads(self, load: _Load, file_count: int) -> None:
        """Restore the next files of a load. End the load if it is complete or has failed."""
        sequence = load.sequence
        contents = {load.remaining.popleft(): load.reads.popleft().result() for _ in range(file_count)}
        if None in contents.values():  # a file was unreadable
            self._end_as_miss(sequence)
            return
        try:
            is_restored = bool(try_kv_transfer(self._restore, load, contents))
        except ValueError:  # the checksum is right, so some other program has written the file
            self._files.remove(load.all_names)
            is_restored = False
        if not is_restored:
            self._cache.transfers.invalidate(sequence.slot)
        if is_restored and (load.remaining or load.state):
            self._read_ahead(load)
        else:
            self.stop_loading(sequence)

    def _is_inside_chunk(self, sequence: Sequence) -> bool:
        """Return whether the request stands at a position from which this target cannot resume a prefill."""
        if sequence.images.find_split_span(sequence.computed) is not None:
            return True
        return not self._model.description.cuts_anywhere and sequence.computed % self._cache.hit_alignment > 0

    def _restore(self, load: _Load, contents: dict[PrefixFile, Saved]) -> None:
        """Put one piece into the slot. Empty `contents` mean that only the recurrent state is left."""
        if not contents:
            self._restore_state(load)
            return
        *taps, (file, arrays) = contents.items()
        if file.kind == STATE:
            assert load.state is not None
            load.state.pieces[0] = arrays
            return
        sequence = load.sequence
        sequence.lost_state = self._recurrent  # until `_restore_state`, the slot's state does not fit its KV entries
        cast(SavingTarget, self._model).restore_kv(self._cache.kv_cache, arrays, sequence.slot, file.end, file.start)
        self._restore_taps(sequence, taps, file.end)
        self._cache.transfers.restored_tokens += file.end - sequence.computed
        self._cache.transfers.restored_from_disk_tokens += file.end - sequence.computed
        sequence.computed = file.end

    def _restore_state(self, load: _Load) -> None:
        sequence = load.sequence
        assert load.state is not None
        cast(RecurrentTarget, self._model).restore_state(self._cache.kv_cache, load.state.pieces[0], sequence.slot)
        self._release_state(load)
        sequence.lost_state = False
        # A checkpoint here lets the next requests find the state in RAM.
        upcoming = [position for position in sequence.checkpoints if position > sequence.computed]
        sequence.checkpoints = [sequence.computed, *upcoming]
        self._cache.save_checkpoints(sequence)

    def _restore_taps(self, sequence: Sequence, contents: list[tuple[PrefixFile, Saved]], end: int) -> None:
        """Extend the request's draft context up to `end`, skipping the positions that the files do not cover."""
        if self._contexts is None or self._taps is None or sequence.lease is None:
            return
        position = sequence.computed
        store = self._taps.store.rows
        for file, (data,) in contents:
            if file.start > position:
                self._taps.skip(sequence.lease, file.start - position)
            start = max(file.start, position)
            position = min(file.end, end)
            taps = data.view(store.dtype).reshape(-1, store.shape[1])
            self._contexts.extend(sequence, taps[start - file.start : position - file.start])
        if end > position:
            self._taps.skip(sequence.lease, end - position)
