"""Decides what the prefix cache writes to disk (`--prefix-cache-dir`), and when.

A *text* is the prompt and the answer of one request. It is stored as three kinds of files: its KV entries in *pieces*
of 256 tokens, its *taps* (the hidden states that a drafter reads), and a hybrid model's recurrent *states*.

A prompt is stored while it is computed, and an answer once it has ended. A server that drains also stores the answers
that still run, because their streams may move to another server on the same folder.

A state can take most of a GiB, so a chat stores a state only every `STATE_INTERVAL_TOKENS`, and postpones its newest
state until the shutdown. A stored state is *superseded* by a later state of its chat, unless prompts are expected to
branch off there, as after the system prompt. Superseded files are evicted first, and still give hits until then.
"""

import time
from collections.abc import Iterator
from concurrent.futures import Future
from itertools import takewhile
from typing import NamedTuple, cast

import numpy as np
from msgspec import Struct, field

from dspark.models.saved import TRANSFER_BLOCK, RemoteSaved, Saved
from dspark.models.segments import SavingTarget, Target
from dspark.process.hardware.device_health import try_kv_transfer
from dspark_spark.drafting.kept_contexts import KeptContexts
from dspark_spark.drafting.tap_store import BLOCK
from dspark_spark.engine.cache.index import CachedText, round_down, round_up
from dspark_spark.engine.cache.prefix_cache import PrefixCache
from dspark_spark.engine.cache.prefix_files import PrefixFiles
from dspark_spark.engine.cache.prefix_names import KV, STATE, TAPS, PrefixFile, PrefixNames
from dspark_spark.engine.cache.transfers import HostBuffer, Location
from dspark_spark.engine.sequence import Sequence

MIN_TOKENS = 64
"""The minimum number of tokens to store or load. Fewer are faster to compute."""
STATE_INTERVAL_TOKENS = 2048
"""A state that is closer than this to the text's last stored state is not written until the shutdown."""
MAX_FILES_IN_FLIGHT = 4
"""The limit on pending writes, and on the pending reads of a request. Each such file occupies memory."""
_Source = Location | list[int]
"""Where a file's content is in memory: a slot's number, a buffer in RAM, or a list of blocks of the tap store."""


class _Write(NamedTuple):
    text: CachedText
    name: str
    state: HostBuffer | None
    """The state that is being written, which stays pinned in the RAM tier. It is None for other kinds of files."""


class _StoreProgress(Struct):
    """The progress of a text that is being stored."""

    used_ns: int
    """The time at which the request started, which its files get as their time of last use."""
    is_paused: bool = False
    """Whether nothing more is to be stored until the request ends."""
    stored_until: dict[str, int] = field(default_factory=lambda: dict.fromkeys((KV, TAPS, STATE), 0))
    """The position up to which each kind of file is stored or skipped."""


class DiskWriter:
    """The texts that are being stored, and their pending writes. `taps` is None unless a drafter reads taps."""

    def __init__(
        self, files: PrefixFiles, names: PrefixNames, model: Target, cache: PrefixCache, taps: KeptContexts | None
    ) -> None:
        self.has_work = False
        """Whether the last `store_piece` has left something to do."""
        self.is_draining = False
        self._files = files
        self._names = names
        self._model = model
        self._cache = cache
        self._taps = taps
        self._recurrent = model.description.saves_states
        self._progress_by_text: dict[CachedText, _StoreProgress] = {}
        self._postponed: dict[CachedText, int] = {}
        """The texts with a state that waits for the shutdown, each with its time of last use."""
        self._state_interval = STATE_INTERVAL_TOKENS
        self._writes: dict[Future[bool], _Write] = {}

    def add_text(self, text: CachedText) -> None:
        """Start to store the text of a request that has just got its slot."""
        self._progress_by_text[text] = _StoreProgress(time.time_ns())
        self._postponed = {other: used_ns for other, used_ns in self._postponed.items() if other.states}

    def begin_drain(self) -> None:
        """Stop postponing states, and store running answers as they grow."""
        self.is_draining = True
        self.stop_postponing()
        for progress in self._progress_by_text.values():
            progress.is_paused = False

    def stop_postponing(self) -> None:
        """Write the postponed states now, because the server is shutting down."""
        self._state_interval = 0
        for text, used_ns in reversed(self._postponed.items()):  # the time may not suffice for the oldest
            self._progress_by_text[text] = _StoreProgress(used_ns)

    def store_piece(self) -> bool:
        """Start to write the next piece or state of some text. Return whether there was one."""
        self.has_work = False
        self._collect_writes()
        running = {text: sequence for sequence, text in self._cache.running.values()}
        active_texts = [
            text for text, progress in self._progress_by_text.items() if not (progress.is_paused and text in running)
        ]
        locations = self._cache.slots.locate_texts() if active_texts else {}
        for text in active_texts:
            progress = self._progress_by_text[text]
            end_by_kind = self._choose_ends(text, running.get(text)) if text in locations else {}
            if any(progress.stored_until[kind] < end for kind, end in end_by_kind.items()):
                self.has_work = True
                if len(self._writes) < MAX_FILES_IN_FLIGHT and self._write_next(
                    text, locations[text], progress, end_by_kind
                ):
                    return True
            elif text in running:
                progress.is_paused = running[text].decoding and not self.is_draining
            elif not self._is_writing_state():  # the request has ended, and its text is stored
                self._rank_states(text, self._names.find_stored_states(text), progress.used_ns)
                del self._progress_by_text[text]
        return False

    def _collect_writes(self) -> None:
        """Release the finished writes, and give up on a text whose write has failed."""
        for future in [future for future in self._writes if future.done()]:
            write = self._writes.pop(future)
            if write.state is not None:
                self._cache.ram_tier.unpin_state(write.state)
            if not future.result():  # the pieces after a missing one would be useless
                self._progress_by_text.pop(write.text, None)
        if self._is_writing_state():
            self.has_work = True

    def _is_writing_state(self) -> bool:
        return any(write.state is not None for write in self._writes.values())

    def _choose_ends(self, text: CachedText, sequence: Sequence | None) -> dict[str, int]:
        """Return the position up to which to store each kind of file now. `sequence` is None once it has ended."""
        end = text.cached_tokens
        if sequence is not None:
            prompt_end = min(end, round_down(text.prompt_length, BLOCK))
            # Only whole pieces of an answer are stored, or each step would write its last piece again.
            end = max(prompt_end, round_down(end, TRANSFER_BLOCK)) if self.is_draining else prompt_end
        if self._recurrent:
            end = max((position for position in self._find_storable_states(text) if position <= end), default=0)
        elif sequence is not None and sequence.computed < sequence.prompt_length:
            end = round_down(end, TRANSFER_BLOCK)
        if end < MIN_TOKENS or (sequence is not None and sequence.loading):
            end = 0
        end_by_kind = {KV: end}
        if self._taps is not None:
            end_by_kind[TAPS] = end
        if self._recurrent:
            end_by_kind[STATE] = end
        return end_by_kind

    def _find_storable_states(self, text: CachedText) -> dict[int, HostBuffer]:
        """Return the states at which a hit is expected, by position. Storing the others would take too much space."""
        return {
            position: state.buffer
            for position, state in text.states.items()
            if state.holders[text] and state.buffer is not None and position >= MIN_TOKENS
            if text.images.find_last_cut(position, BLOCK) == position
        }

    def _write_next(
        self, text: CachedText, location: Location, progress: _StoreProgress, end_by_kind: dict[str, int]
    ) -> bool:
        """Start to write the text's next missing piece with its taps, or else a state. Return whether a write began."""
        stored_until = progress.stored_until
        existing_names = []
        has_written = False
        for kind, target_end in end_by_kind.items():
            if kind == STATE:
                continue
            for file, source in self._list_files(kind, text, location, stored_until[kind], target_end):
                existing = self._names.find_file(kind, text, file.start, file.end)
                if existing.end == file.end:
                    existing_names.append(existing.name)
                elif not self._is_being_written(file):
                    if self._is_readable(source):
                        has_written |= self._start_write(text, file, source, progress.used_ns)
                        stored_until[kind] = file.end
                    break
            else:
                stored_until[kind] = target_end
        if existing_names:
            self._files.touch(existing_names, progress.used_ns)
        if self._recurrent and not has_written and stored_until[KV] >= end_by_kind[STATE]:
            return self._write_next_state(text, progress, end_by_kind[STATE])
        return has_written

    def _write_next_state(self, text: CachedText, progress: _StoreProgress, target_end: int) -> bool:
        """Start to write the next state up to `target_end` that is worth it now. Return whether a write began.

        Only one state is written at a time, because the RAM tier cannot evict it meanwhile.
        """
        if self._is_writing_state():
            return False
        stored_states = self._names.find_stored_states(text)
        for position, buffer in sorted(self._find_storable_states(text).items()):
            if position in stored_states or not progress.stored_until[STATE] < position <= target_end:
                continue
            if any(0 < position - stored_position < self._state_interval for stored_position in stored_states):
                self._postponed[text] = progress.used_ns
                continue
            if not self._is_readable(buffer):
                return False
            file = self._names.name_file(STATE, text, position - BLOCK, position)
            # This comes first, so that the write evicts what it supersedes instead of another text.
            self._rank_states(text, stored_states | {position: file.name}, progress.used_ns)
            progress.stored_until[STATE] = position
            return self._start_write(text, file, buffer, progress.used_ns)
        progress.stored_until[STATE] = target_end
        return False

    def _rank_states(self, text: CachedText, stored_states: dict[int, str], used_ns: int) -> None:
        """Touch the `stored_states` that serve the text's end or a predicted branch. The others are superseded."""
        if not stored_states:
            return
        useful_positions = {
            max((position for position in stored_states if position <= branch), default=0)
            for branch in (*text.predicted_branches, text.cached_tokens)
        }
        self._files.touch([name for position, name in stored_states.items() if position in useful_positions], used_ns)
        self._files.demote([name for position, name in stored_states.items() if position not in useful_positions])

    def _is_being_written(self, file: PrefixFile) -> bool:
        return any(write.name.startswith(file.name) for write in self._writes.values())

    def _is_readable(self, source: _Source) -> bool:
        """Return whether no transfer is still filling the source."""
        return isinstance(source, list) or not self._cache.transfers.count_backlogs(writing=False)[source]

    def _start_write(self, text: CachedText, file: PrefixFile, source: _Source, used_ns: int) -> bool:
        """Hand a file to the writing thread. Return False if there is no memory for its content."""
        arrays = self._gather_content(file, source)
        if isinstance(arrays, RemoteSaved):
            arrays = cast(Saved | None, try_kv_transfer(arrays.collect))
        if arrays is None:
            return False
        state = cast(HostBuffer, source) if file.kind == STATE else None
        if state is not None:
            self._cache.ram_tier.pin_state(state)
        self._writes[self._files.write(file.name, file.keys, arrays, used_ns)] = _Write(text, file.name, state)
        return True

    def _list_files(
        self, kind: str, text: CachedText, location: Location, stored_until: int, target_end: int
    ) -> Iterator[tuple[PrefixFile, _Source]]:
        """Yield the KV or tap files between `stored_until` and `target_end`, each with the source of its content."""
        if stored_until >= target_end:
            return
        pieces = self._list_pieces(text, stored_until, target_end)
        if kind == KV:
            for piece in pieces:
                yield self._names.name_file(KV, text, piece.start, piece.stop), location
        else:
            yield from self._list_tap_files(text, pieces)

    def _list_pieces(self, text: CachedText, stored_until: int, target_end: int) -> list[range]:
        """Return the positions of each file between `stored_until` and `target_end`, ordered by their ends.

        A piece in which an image ends within a block comes a second time, up to that end. Another question about the
        image has other tokens in the rest of the block, so it could not match the whole piece that far.
        """
        ends = {*range(round_up(stored_until + 1, TRANSFER_BLOCK), target_end, TRANSFER_BLOCK), target_end}
        for image_end in text.images.list_image_ends(max(stored_until, MIN_TOKENS - 1), target_end):
            if image_end % BLOCK and (image_end in text.states or not self._recurrent):
                ends.add(image_end)
        return [range(round_down(end - 1, TRANSFER_BLOCK), end) for end in sorted(ends)]

    def _list_tap_files(self, text: CachedText, pieces: list[range]) -> Iterator[tuple[PrefixFile, _Source]]:
        """Yield a file for the taps that are cached without a gap at the end of each piece, in whole blocks.

        If those of the first piece do not go back to the start, the text's opening gets a file of its own.
        """
        assert self._taps is not None
        blocks = self._taps.find_blocks(text.tokens[: round_up(pieces[-1].stop, BLOCK)], text.tap_salt)
        for piece in pieces:
            start = piece.start
            end = piece.stop
            blocks_end = round_up(end, BLOCK)
            piece_blocks = blocks[start // BLOCK : blocks_end // BLOCK]
            tail = list(takewhile(lambda block: block is not None, reversed(piece_blocks)))
            tail.reverse()
            tail_start = blocks_end - BLOCK * len(tail)
            if start == 0 and tail_start > 0:
                opening = blocks[: self._taps.opening_end // BLOCK]
                if opening and None not in opening:
                    yield self._names.name_file(TAPS, text, 0, BLOCK * len(opening)), cast(list[int], opening)
            if tail:
                yield self._names.name_file(TAPS, text, tail_start, end), cast(list[int], tail)

    def _gather_content(self, file: PrefixFile, source: _Source) -> Saved | RemoteSaved | None:
        """Return the arrays of a file, or None if there is no memory for them."""
        if isinstance(source, HostBuffer):
            return cast(Saved, source.pieces[file.start if file.kind == KV else 0])
        if isinstance(source, int):
            save = cast(SavingTarget, self._model).save_kv
            return cast(Saved | None, try_kv_transfer(save, self._cache.kv_cache, source, file.end, file.start))
        assert self._taps is not None
        store = self._taps.store.rows
        blocks = store.reshape(-1, BLOCK * store.shape[1])
        return [blocks[source].reshape(-1).view(np.uint8)]
