"""The disk tier of the prefix cache, which keeps prefixes across restarts (`--prefix-cache-dir`).

KV entries and taps are stored in files of one piece (`TRANSFER_BLOCK` tokens) each, so a growing chat adds only its new
pieces. A recurrent state has a file of its own. Each block of a file has a *key*: a hash of the folder's secret, the
format, the weights, the arithmetic, the cache salt and all tokens so far. A file is named `KIND-START-HEX`, where HEX
holds the first bytes of each of its keys. So the names alone tell how much of a prompt is stored.

A request first gets what the slots and the RAM tier have. What the disk has beyond that is loaded in place of its
prefill, one piece at a time. A prompt is stored while it is computed, and an answer once it has ended.

A state can take most of a GiB, so a chat stores a new one only every `STATE_INTERVAL_TOKENS`, and its newest at the
shutdown. The states of its earlier turns are then *superseded*, and are the first files to be evicted.

Invariants:

- Keys and names are a stored format. Any change to them turns existing files into misses.
- Everything here runs in the engine's thread, and only `close` waits for the disk. `prefix_files` does the I/O, and
  evicts files.
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Iterator
from concurrent.futures import Future
from dataclasses import dataclass, field
from hashlib import blake2b
from itertools import takewhile
from typing import NamedTuple, TypeAlias, cast

import numpy as np

from dspark.errors import UserError
from dspark.models.saved import TRANSFER_BLOCK, Saved
from dspark.models.segments import RecurrentTarget, SavingTarget, Target
from dspark.process.device_health import if_memory_allows
from dspark_spark.drafting.tap_store import BLOCK
from dspark_spark.engine.cache.index import CachedText, round_down
from dspark_spark.engine.cache.prefix_cache import PrefixCache
from dspark_spark.engine.cache.prefix_files import MAGIC, PrefixFiles
from dspark_spark.engine.cache.transfers import HostBuffer, Location
from dspark_spark.engine.draft_contexts import DraftContexts
from dspark_spark.engine.sequence import Sequence

# The kinds of files. These strings are part of their names and keys.
KV = "rows"
TAPS = "taps"
STATE = "state"

MIN_TOKENS = 64
"""The minimum number of tokens to store or load. Fewer are faster to compute."""
STATE_INTERVAL_TOKENS = 2048
"""The number of tokens that a state must add to the text's last stored one in order to be written before the shutdown.
"""
MAX_FILES_IN_FLIGHT = 4
"""The limit on pending writes, and on the pending reads of a request. Each such file occupies memory."""
FLUSH_TIMEOUT_S = 10.0
"""The time that a shutdown may spend on storing what is left."""
_KEY_BYTES = 16
_KEY_BYTES_IN_NAME = 4
_Source: TypeAlias = Location | list[int]
"""The place of a file's content in memory: the location of KV entries or a state, or blocks of the tap store."""


class _File(NamedTuple):
    """A file that covers the positions [start, end). A state's file covers the one block that ends at the state."""

    kind: str
    start: int
    end: int
    name: str
    keys: bytes


@dataclass(slots=True)
class _Load:
    """A hit that is being loaded into a request's slot."""

    sequence: Sequence
    all_names: list[str]
    remaining: deque[_File]
    """The files that are left to restore, in order."""
    reads: deque[Future[Saved | None]] = field(default_factory=deque)
    """The reads that have been started, which are those of the first remaining files."""
    state: HostBuffer | None = None
    """The memory that the RAM tier has reserved for the recurrent state. The state is read first, since the rest is
    useless without it, and restored last."""


class _Write(NamedTuple):
    """A pending write."""

    text: CachedText
    name: str
    state: HostBuffer | None
    """The state that is being written, which stays pinned in the RAM tier. It is None for other kinds of files."""


@dataclass(slots=True)
class _StoreProgress:
    """The progress of a text that is being stored."""

    used_ns: int
    """The time at which the request started, which its files get as their time of last use."""
    is_paused: bool = False
    """Whether nothing more is to be stored until the request ends."""
    stored_until: dict[str, int] = field(default_factory=lambda: dict.fromkeys((KV, TAPS, STATE), 0))
    """The position up to which each kind of file has been dealt with."""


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
        self._recurrent = target.saves_states
        self._contexts = contexts
        self._taps = contexts.client.taps if contexts else None
        fingerprint = f"{MAGIC.hex()} {files.weights} {target.layout} {cache.hit_alignment}"
        tap_layers = " ".join(map(str, contexts.client.drafter.config.target_layer_ids)) if contexts else ""
        self._secrets = {
            kind: blake2b(f"{kind} {layers} {fingerprint}".encode(), key=files.secret).digest()
            for kind, layers in {KV: "", STATE: "", TAPS: tap_layers}.items()
        }
        self._loads: deque[_Load] = deque()
        self._storing: dict[CachedText, _StoreProgress] = {}
        self._postponed: dict[CachedText, int] = {}
        """The texts with a state that waits for the shutdown, each with its time of last use."""
        self._state_interval = STATE_INTERVAL_TOKENS
        self._writes: dict[Future[bool], _Write] = {}
        self._just_copied = False

    def add_request(self, sequence: Sequence) -> None:
        """Start to load the request's hit, if any, and to store its text. It must have its slot and its lease."""
        _, text = self._cache.running[sequence.slot]
        self._storing[text] = _StoreProgress(time.time_ns())
        self._postponed = {other: used_ns for other, used_ns in self._postponed.items() if other.states}
        files = self._match(sequence, text)
        if files:
            load = _Load(sequence, [file.name for file in files], deque(files))
            self._loads.append(load)
            sequence.loading = True
            self.has_work = True
            self._try_start(load)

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

        While the transfer queue has work too, every other call copies nothing and leaves the time to the queue.
        """
        if self._just_copied and self._cache.transfers.pending:
            self._just_copied = False
            self.has_work = True
            return False
        self.has_work = bool(self._loads)
        self._just_copied = self._load_piece() or self._store_piece()
        if self._just_copied:
            self.has_work = True
        return self._just_copied

    def close(self, flush: bool) -> None:
        """Close the folder, once no request runs. With `flush`, first store what is left, within `FLUSH_TIMEOUT_S`."""
        deadline = time.monotonic() + FLUSH_TIMEOUT_S
        self._state_interval = 0
        for text, used_ns in reversed(self._postponed.items()):  # the time may not suffice for the oldest
            self._storing[text] = _StoreProgress(used_ns)
        while flush and time.monotonic() < deadline:
            if not self.advance():
                self._cache.advance(has_time=True)
                time.sleep(0.001)
            if not self.has_work:
                break
        self._files.close()

    # Matching

    def _name_file(self, kind: str, text: CachedText, start: int, end: int) -> _File:
        """Return the name and the keys that a file with these positions of the text would have."""
        block_hashes = text.block_hashes[start // BLOCK : end // BLOCK]
        keys = [blake2b(block, key=self._secrets[kind], digest_size=_KEY_BYTES).digest() for block in block_hashes]
        name = f"{kind}-{start}-" + "".join(key[:_KEY_BYTES_IN_NAME].hex() for key in keys)
        return _File(kind, start, end, name, b"".join(keys))

    def _find_file(self, kind: str, text: CachedText, start: int, end: int) -> _File:
        """Return the stored file that matches most of these positions, cut to the match. On a miss it covers none."""
        wanted = self._name_file(kind, text, start, end)
        name, common_characters = self._files.match(wanted.name)
        hex_start = wanted.name.rindex("-") + 1
        blocks = max(0, common_characters - hex_start) // (2 * _KEY_BYTES_IN_NAME)
        return _File(kind, start, start + BLOCK * blocks, name, wanted.keys[: _KEY_BYTES * blocks])

    def _find_chain(self, kind: str, text: CachedText, position: int, end: int) -> list[_File]:
        """Return stored files that cover the text without a gap, from `position` as far towards `end` as they go."""
        chain: list[_File] = []
        while position < end:
            piece_start = round_down(position, TRANSFER_BLOCK)
            piece_end = min(end, piece_start + TRANSFER_BLOCK)
            # A file of taps starts where a drafter's context did, which may be at any block.
            starts = range(piece_start, position + 1, BLOCK) if kind == TAPS else [piece_start]
            candidates = (self._find_file(kind, text, start, piece_end) for start in starts)
            best = max(candidates, key=lambda file: file.end if file.keys else 0)
            if best.end <= position:
                break
            chain.append(best)
            if best.end % TRANSFER_BLOCK:
                break
            position = best.end
        return chain

    def _match(self, sequence: Sequence, text: CachedText) -> list[_File]:
        """Return the files of the longest hit in loading order, or none if it adds fewer than `MIN_TOKENS`."""
        alignment = self._cache.hit_alignment
        kv_files = self._find_chain(KV, text, sequence.computed, round_down(sequence.max_hit_tokens, alignment))
        if not kv_files:
            return []
        tap_files, end = self._match_taps(sequence, text, kv_files[-1].end)
        for hit in range(round_down(end, alignment), sequence.computed + MIN_TOKENS - 1, -alignment):
            state_files = [self._find_file(STATE, text, hit - BLOCK, hit)] if self._recurrent else []
            if state_files and state_files[0].end != hit:
                continue
            used = [file._replace(end=min(file.end, hit)) for file in (*tap_files, *kv_files) if file.start < hit]
            used.sort(
                key=lambda file: file.start // TRANSFER_BLOCK
            )  # within a piece, the taps stay before the KV entries
            return state_files + used
        return []

    def _match_taps(self, sequence: Sequence, text: CachedText, end: int) -> tuple[list[_File], int]:
        """Return the files with the taps that the drafter needs before `end`, and the longest hit that they allow."""
        if self._taps is None or sequence.lease is None:
            return [], end
        first_needed = max(sequence.computed, self._taps.floor(sequence.lease))
        files = self._find_chain(TAPS, text, first_needed, end)
        max_hit = files[-1].end if files else min(end, first_needed)
        # A drafter with a context window also reads the first tokens of the text, but can do without them.
        opening_end = self._taps.opening
        window_start = files[0].start if files else first_needed
        if sequence.computed < opening_end <= window_start:
            opening = self._find_file(TAPS, text, 0, opening_end)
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
        return False

    def _consume_reads(self, load: _Load, file_count: int) -> None:
        """Restore the next files of a load. End the load if it is complete or has failed."""
        sequence = load.sequence
        contents = {load.remaining.popleft(): load.reads.popleft().result() for _ in range(file_count)}
        if None in contents.values():
            # A file was unreadable. The request prefills from where it is, if that is possible.
            if sequence.lost_state or self._is_inside_chunk(sequence):
                self._cache.transfers.invalidate(sequence.slot)
            self.stop_loading(sequence)
            return
        try:
            is_restored = bool(if_memory_allows(self._restore, load, contents))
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
        return not self._model.description.cuts_anywhere and sequence.computed % self._cache.hit_alignment > 0

    def _restore(self, load: _Load, contents: dict[_File, Saved]) -> None:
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

    def _restore_taps(self, sequence: Sequence, contents: list[tuple[_File, Saved]], end: int) -> None:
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

    # Storing

    def _store_piece(self) -> bool:
        """Start to write the next piece or state of some text. Return whether there was one."""
        self._collect_writes()
        running = {text: sequence for sequence, text in self._cache.running.values()}
        active = [text for text, progress in self._storing.items() if not (progress.is_paused and text in running)]
        locations = self._cache.locate_texts() if active else {}
        for text in active:
            progress = self._storing[text]
            goals = self._choose_goals(text, running.get(text)) if text in locations else {}
            if any(progress.stored_until[kind] < goal for kind, goal in goals.items()):
                self.has_work = True
                if len(self._writes) < MAX_FILES_IN_FLIGHT and self._write_next(text, locations[text], progress, goals):
                    return True
            elif text in running:
                progress.is_paused = running[text].decoding
            elif not self._is_writing_state():
                self._rank_states(text, self._find_stored_states(text), progress.used_ns)
                del self._storing[text]
        return False

    def _collect_writes(self) -> None:
        """Deal with the writes that have ended."""
        for future in [future for future in self._writes if future.done()]:
            write = self._writes.pop(future)
            if write.state is not None:
                self._cache.ram_tier.unpin_state(write.state)
            if not future.result():  # the pieces after a missing one would be useless
                self._storing.pop(write.text, None)
        if self._is_writing_state():
            self.has_work = True

    def _is_writing_state(self) -> bool:
        return any(write.state is not None for write in self._writes.values())

    def _choose_goals(self, text: CachedText, sequence: Sequence | None) -> dict[str, int]:
        """Return the position up to which each kind of file is due. `sequence` is None once the request has ended."""
        end = text.cached_tokens
        if sequence is not None:
            end = min(end, round_down(text.prompt_length, BLOCK))
        if self._recurrent:
            end = max((position for position in self._find_storable_states(text) if position <= end), default=0)
        elif sequence is not None and sequence.computed < sequence.prompt_length:
            end = round_down(end, TRANSFER_BLOCK)
        if end < MIN_TOKENS or (sequence is not None and sequence.loading):
            end = 0
        goals = {KV: end}
        if self._taps is not None:
            goals[TAPS] = end
        if self._recurrent:
            goals[STATE] = end
        return goals

    def _find_storable_states(self, text: CachedText) -> dict[int, HostBuffer]:
        """Return the states at which a hit is expected, by position. The spare ones are too many for their size."""
        return {
            position: state.buffer
            for position, state in text.states.items()
            if state.holders[text] and state.buffer is not None and position >= MIN_TOKENS and position % BLOCK == 0
        }

    def _write_next(
        self, text: CachedText, location: Location, progress: _StoreProgress, goals: dict[str, int]
    ) -> bool:
        """Start to write the text's next missing piece with its taps, or else a state. Return whether a write began."""
        stored_until = progress.stored_until
        existing_names = []
        has_written = False
        for kind, goal in goals.items():
            if kind == STATE:
                continue
            for file, source in self._list_files(kind, text, location, stored_until[kind], goal):
                existing = self._find_file(kind, text, file.start, file.end)
                if existing.end == file.end:
                    existing_names.append(existing.name)
                elif not self._is_being_written(file):
                    if self._is_readable(source):
                        has_written |= self._start_write(text, file, source, progress.used_ns)
                        stored_until[kind] = file.end
                    break
            else:
                stored_until[kind] = goal
        if existing_names:
            self._files.touch(existing_names, progress.used_ns)
        if self._recurrent and not has_written and stored_until[KV] >= goals[STATE]:
            return self._write_next_state(text, progress, goals[STATE])
        return has_written

    def _write_next_state(self, text: CachedText, progress: _StoreProgress, goal: int) -> bool:
        """Start to write the next state up to `goal` that is worth it now. Return whether a write began.

        Only one state is written at a time, because the RAM tier cannot evict it meanwhile.
        """
        if self._is_writing_state():
            return False
        stored = self._find_stored_states(text)
        for position, buffer in sorted(self._find_storable_states(text).items()):
            if position in stored or not progress.stored_until[STATE] < position <= goal:
                continue
            if any(0 < position - other < self._state_interval for other in stored):
                self._postponed[text] = progress.used_ns
                continue
            if not self._is_readable(buffer):
                return False
            file = self._name_file(STATE, text, position - BLOCK, position)
            # This comes first, so that the write evicts what it supersedes instead of another text.
            self._rank_states(text, stored | {position: file.name}, progress.used_ns)
            progress.stored_until[STATE] = position
            return self._start_write(text, file, buffer, progress.used_ns)
        progress.stored_until[STATE] = goal
        return False

    def _find_stored_states(self, text: CachedText) -> dict[int, str]:
        """Return the names of the stored states that belong to the text, by position."""
        starts = (start for start in self._files.list_starts(STATE) if start < text.cached_tokens)
        files = (self._find_file(STATE, text, start, start + BLOCK) for start in starts)
        return {file.end: file.name for file in files if file.keys}

    def _rank_states(self, text: CachedText, stored: dict[int, str], used_ns: int) -> None:
        """Touch the `stored` states that serve the text's end or a predicted branch. The others are superseded."""
        if not stored:
            return
        useful = {
            max((position for position in stored if position <= branch), default=0)
            for branch in (*text.predicted_branches, text.cached_tokens)
        }
        self._files.touch([name for position, name in stored.items() if position in useful], used_ns)
        self._files.demote([name for position, name in stored.items() if position not in useful])

    def _is_being_written(self, file: _File) -> bool:
        return any(write.name.startswith(file.name) for write in self._writes.values())

    def _is_readable(self, source: _Source) -> bool:
        """Return whether no transfer is still filling the source."""
        return isinstance(source, list) or not self._cache.transfers.count_backlog(source, writing=False)

    def _start_write(self, text: CachedText, file: _File, source: _Source, used_ns: int) -> bool:
        """Hand a file to the writing thread. Return False if there is no memory for its content."""
        arrays = self._gather_content(file, source)
        if arrays is None:
            return False
        state = cast(HostBuffer, source) if file.kind == STATE else None
        if state is not None:
            self._cache.ram_tier.pin_state(state)
        self._writes[self._files.write(file.name, file.keys, arrays, used_ns)] = _Write(text, file.name, state)
        return True

    def _list_files(
        self, kind: str, text: CachedText, location: Location, stored_until: int, goal: int
    ) -> Iterator[tuple[_File, _Source]]:
        """Yield the KV or tap files between `stored_until` and `goal`, each with the source of its content."""
        if stored_until >= goal:
            return
        piece_starts = range(round_down(stored_until, TRANSFER_BLOCK), goal, TRANSFER_BLOCK)
        if kind == KV:
            for start in piece_starts:
                yield self._name_file(KV, text, start, min(goal, start + TRANSFER_BLOCK)), location
        else:
            yield from self._list_tap_files(text, piece_starts, goal)

    def _list_tap_files(self, text: CachedText, piece_starts: range, goal: int) -> Iterator[tuple[_File, _Source]]:
        """Yield a file for the taps that are cached without a gap at the end of each piece.

        If those of the first piece do not go back to the start, the text's opening gets a file of its own.
        """
        assert self._taps is not None
        blocks = self._taps.blocks_of(text.tokens[:goal], text.salt)
        for start in piece_starts:
            end = min(goal, start + TRANSFER_BLOCK)
            tail = list(takewhile(lambda block: block is not None, reversed(blocks[start // BLOCK : end // BLOCK])))
            tail.reverse()
            tail_start = end - BLOCK * len(tail)
            if start == 0 and tail_start > 0:
                opening = blocks[: self._taps.opening // BLOCK]
                if opening and None not in opening:
                    yield self._name_file(TAPS, text, 0, BLOCK * len(opening)), cast(list[int], opening)
            if tail:
                yield self._name_file(TAPS, text, tail_start, end), cast(list[int], tail)

    def _gather_content(self, file: _File, source: _Source) -> Saved | None:
        """Return the arrays of a file, or None if there is no memory for them."""
        if isinstance(source, HostBuffer):
            return cast(Saved, source.pieces[file.start if file.kind == KV else 0])
        if isinstance(source, int):
            save = cast(SavingTarget, self._model).save_kv
            return cast(Saved | None, if_memory_allows(save, self._cache.kv_cache, source, file.end, file.start))
        assert self._taps is not None
        store = self._taps.store.rows
        blocks = store.reshape(-1, BLOCK * store.shape[1])
        return [blocks[source].reshape(-1).view(np.uint8)]
