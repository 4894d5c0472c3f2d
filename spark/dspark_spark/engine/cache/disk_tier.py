"""Prefixes on disk: which files a text has, and the engine's part in writing and reading them.

Rows and taps lie in files of one piece each, so a chat that grows adds only its new pieces. Each block of a file has a
*key*, a digest of the folder's secret, the format, the weights, the arithmetic, the scope and all tokens so far. The
file's name begins each of its keys, so the names alone tell how much of a prompt is there.

A request first gets what memory has. What the disk has beyond that comes in place of its prefill, a piece at a time.
"""

from __future__ import annotations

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
from dspark.models.saved import PIECE, Saved
from dspark.models.segments import RecurrentTarget, SavingTarget, Target
from dspark.process.device_health import if_memory_allows
from dspark_spark.drafting.tap_store import BLOCK
from dspark_spark.engine.cache.index import Text
from dspark_spark.engine.cache.prefix_cache import PrefixCache
from dspark_spark.engine.cache.prefix_files import MAGIC, PrefixFiles
from dspark_spark.engine.cache.transfers import Copy, Place
from dspark_spark.engine.draft_contexts import DraftContexts
from dspark_spark.engine.sequence import Sequence

ROWS = "rows"
TAPS = "taps"
STATE = "state"
LEAST = 64
"""Tokens. Fewer are quicker computed than stored or read."""
UNDER_WAY = 4
"""Files that are being read for a request, or written: each is in memory meanwhile."""
LAST_WRITES_S = 10.0
_KEY_BYTES = 16
_NAMED_BYTES = 4
_Source: TypeAlias = Place | list[int]
"""Where the rows or the state are, or the blocks of the tap store."""


class _File(NamedTuple):
    """Of the positions [start, end). A state stands behind its one block."""

    kind: str
    start: int
    end: int
    name: str
    keys: bytes


@dataclass(slots=True)
class _Load:
    """names: of all its files. files: those left, in order. reads: of the first of them. state: read first."""

    sequence: Sequence
    names: list[str]
    files: deque[_File]
    reads: deque[Future[Saved | None]] = field(default_factory=deque)
    state: Saved | None = None


@dataclass(slots=True)
class _Progress:
    """Of a text that is being stored. done: by kind, up to where. used_ns: when its request began.

    rests: nothing more is to be stored while its request runs.
    """

    used_ns: int
    rests: bool = False
    done: dict[str, int] = field(default_factory=lambda: dict.fromkeys((ROWS, TAPS, STATE), 0))


class StoredPrefixes:
    """All its methods are for the engine's thread. is_active: its last `work` has left something to do."""

    def __init__(self, files: PrefixFiles, model: Target, cache: PrefixCache, contexts: DraftContexts | None) -> None:
        own = model.description
        if not (own.copies_prefixes and own.saves_prefixes and own.layout):
            raise UserError("--prefix-cache-dir: this engine cannot save the prefixes of this target: leave it out")
        if own.saves_states and not cache.saved.holds_states:
            raise UserError(
                "--prefix-cache-dir: this target's states pass through memory: give more --prefix-cache-gib"
            )
        self.is_active = False
        self._files = files
        self._model = model
        self._cache = cache
        self._recurrent = own.saves_states
        self._contexts = contexts
        self._taps = contexts.client.taps if contexts else None
        bound = f"{MAGIC.hex()} {files.weights} {own.layout} {cache.grain}"
        layers = " ".join(map(str, contexts.client.drafter.config.target_layer_ids)) if contexts else ""
        kinds = {ROWS: "", STATE: "", TAPS: layers}
        self._secrets = {
            kind: blake2b(f"{kind} {more} {bound}".encode(), key=files.secret).digest() for kind, more in kinds.items()
        }
        self._loads: deque[_Load] = deque()
        self._storing: dict[Text, _Progress] = {}
        self._writes: dict[Future[bool], tuple[Text, str]] = {}
        self._rests = False

    def begin(self, sequence: Sequence) -> None:
        """The request has got its slot, and its lease."""
        text = self._cache.running[sequence.slot][1]
        self._storing[text] = _Progress(time.time_ns())
        if files := self._hit(sequence, text):
            self._loads.append(load := _Load(sequence, [file.name for file in files], deque(files)))
            self._read_ahead(load)
            sequence.loading = self.is_active = True

    def end(self, sequence: Sequence) -> None:
        """It needs nothing more from the disk."""
        for load in [load for load in self._loads if load.sequence is sequence]:
            self._loads.remove(load)
            for read in load.reads:
                read.cancel()
        sequence.loading = False

    def work(self) -> bool:
        """Copy one piece into a slot, or else out of one. False if there is none, or if it is the turn of the moves."""
        self.is_active = bool(self._loads)
        if self._rests and self._cache.moves.queue:
            self._rests = False
            self.is_active = True
            return False
        self._rests = self._load() or self._store()
        self.is_active |= self._rests
        return self._rests

    def close(self, finish: bool) -> None:
        """No request runs any more. finish: first store what is left, for a few seconds at most."""
        deadline = time.monotonic() + LAST_WRITES_S
        while finish and time.monotonic() < deadline:
            if not self.work():
                self._cache.work(copies=True)
                time.sleep(0.001)
            finish = self.is_active
        self._files.close()

    # Names

    def _file(self, kind: str, text: Text, start: int, end: int) -> _File:
        blocks = text.names[start // BLOCK : end // BLOCK]
        keys = [blake2b(block, key=self._secrets[kind], digest_size=_KEY_BYTES).digest() for block in blocks]
        name = f"{kind}-{start}-" + "".join(key[:_NAMED_BYTES].hex() for key in keys)
        return _File(kind, start, end, name, b"".join(keys))

    def _find(self, kind: str, text: Text, start: int, end: int) -> _File:
        """The file that has most of these positions, cut to those; with none of them if there is no such file."""
        wanted = self._file(kind, text, start, end)
        name, shared = self._files.nearest(wanted.name)
        blocks = max(0, shared - wanted.name.rindex("-") - 1) // (2 * _NAMED_BYTES)
        return _File(kind, start, start + BLOCK * blocks, name, wanted.keys[: _KEY_BYTES * blocks])

    def _chain(self, kind: str, text: Text, at: int, end: int) -> list[_File]:
        """Files without a gap, from the position `at` as far towards `end` as they go."""
        chain: list[_File] = []
        while at < end:
            first = at - at % PIECE
            starts = (
                range(first, at + 1, BLOCK) if kind == TAPS else [first]
            )  # taps begin where a drafter's context did
            found = max((self._find(kind, text, start, min(end, first + PIECE)) for start in starts), key=_reach)
            if found.end <= at:
                break
            chain.append(found)
            at = end if found.end % PIECE else found.end
        return chain

    def _hit(self, sequence: Sequence, text: Text) -> list[_File]:
        """The files of its longest hit, in the order of use; none unless that is well beyond what it has."""
        have = sequence.computed
        grain = self._cache.grain
        rows = self._chain(ROWS, text, have, sequence.longest_hit // grain * grain)
        end = rows[-1].end if rows else 0
        taps = []
        if rows and self._taps is not None and sequence.lease is not None:
            first = max(have, self._taps.floor(sequence.lease))
            taps = self._chain(TAPS, text, first, end)
            end = taps[-1].end if taps else min(end, first)
            if have < (opening := self._taps.opening) <= (taps[0].start if taps else first):
                taps[:0] = [one for one in [self._find(TAPS, text, 0, opening)] if one.end == opening]
        for hit in range(end - end % grain, have + LEAST - 1, -grain):
            state = [self._find(STATE, text, hit - BLOCK, hit)] if self._recurrent else []
            if not state or state[0].end == hit:
                used = (one._replace(end=min(one.end, hit)) for one in (*taps, *rows) if one.start < hit)
                return [*state, *sorted(used, key=lambda one: one.start // PIECE)]
        return []

    # Reading

    def _read_ahead(self, load: _Load) -> None:
        while len(load.reads) < min(UNDER_WAY, len(load.files)):
            file = load.files[len(load.reads)]
            left = len(load.files) - len(load.reads)
            load.reads.append(self._files.read(file.name, file.keys, load.names[-left:]))

    def _load(self) -> bool:
        """The requests take turns. A piece's taps come before its rows, and both are used in one go."""
        for _ in range(len(self._loads)):
            self._loads.rotate(-1)
            load = self._loads[-1]
            count = 1 + len(list(takewhile(lambda file: file.kind == TAPS, load.files)))
            if not self._cache.moves.waits(load.sequence.slot) and all(
                read.done() for read in list(load.reads)[:count]
            ):
                self._use(load, count)
                return True
        return False

    def _use(self, load: _Load, count: int) -> None:
        sequence = load.sequence
        found = {load.files.popleft(): load.reads.popleft().result() for _ in range(min(count, len(load.files)))}
        try:
            is_sound = None not in found.values() and if_memory_allows(self._put, load, found)
        except ValueError:  # the checksum is right, so some other program has written it
            self._files.remove(load.names)
            is_sound = None
        if is_sound is None or (not is_sound and (sequence.lost_state or self._is_between_cuts(sequence))):
            self._cache.moves.spoil(sequence.slot)
        if not is_sound or not (load.files or load.state):
            self.end(sequence)
        else:
            self._read_ahead(load)

    def _is_between_cuts(self, sequence: Sequence) -> bool:
        return not self._model.description.cuts_anywhere and sequence.computed % self._cache.grain > 0

    def _put(self, load: _Load, found: dict[_File, Saved]) -> None:
        sequence = load.sequence
        cache = self._cache
        if not found:
            cast(RecurrentTarget, self._model).restore_state(cache.rows, load.state, sequence.slot)
            load.state = None
            sequence.lost_state = False
            sequence.marks = [sequence.computed, *(mark for mark in sequence.marks if mark > sequence.computed)]
            cache.computed(sequence)  # so the next requests find it in memory
            return
        *taps, (file, arrays) = found.items()
        if file.kind == STATE:
            load.state = arrays
            return
        sequence.lost_state = self._recurrent
        cast(SavingTarget, self._model).restore_rows(cache.rows, arrays, sequence.slot, file.end, file.start)
        if self._contexts is not None and self._taps is not None and sequence.lease is not None:
            at = sequence.computed
            like = self._taps.store.rows
            for own, (data,) in taps:
                if own.start > at:
                    self._taps.skip(sequence.lease, own.start - at)
                first = max(own.start, at)
                at = min(own.end, file.end)
                rows = data.view(like.dtype).reshape(-1, like.shape[1])
                self._contexts.extend(sequence, rows[first - own.start : at - own.start])
            if file.end > at:
                self._taps.skip(sequence.lease, file.end - at)
        cache.moves.restored += file.end - sequence.computed
        sequence.computed = file.end

    # Writing

    def _store(self) -> bool:
        for write in [write for write in self._writes if write.done()]:
            text, _ = self._writes.pop(write)
            if not write.result():  # what lies behind that piece would be of no use
                self._storing.pop(text, None)
        running = {text: sequence for sequence, text in self._cache.running.values()}
        storing = [(text, one) for text, one in self._storing.items() if not (one.rests and text in running)]
        places = self._cache.places() if storing else {}
        for text, progress in storing:
            goals = self._goals(text, running.get(text)) if text in places else {}
            if any(progress.done[kind] < goal for kind, goal in goals.items()):
                self.is_active = True
                if len(self._writes) < UNDER_WAY and self._write_next(text, places[text], progress, goals):
                    return True
            elif text in running:
                progress.rests = running[text].decoding
            else:
                del self._storing[text]
        return False

    def _goals(self, text: Text, sequence: Sequence | None) -> dict[str, int]:
        """How far each kind is to be stored: a prompt as it is computed, and its answer when that has ended."""
        end = text.count if sequence is None else min(text.count, text.prompt_length // BLOCK * BLOCK)
        if self._recurrent:
            end = max((at for at in self._states(text) if at <= end), default=0)
        elif sequence is not None and sequence.computed < sequence.prompt_length:
            end -= end % PIECE
        kinds = [ROWS, *[TAPS] * (self._taps is not None), *[STATE] * self._recurrent]
        return dict.fromkeys(kinds, end if end >= LEAST and not (sequence and sequence.loading) else 0)

    def _states(self, text: Text) -> dict[int, Copy]:
        """Those at which a hit is expected. The spare ones are too many for their size."""
        states = ((at, state.copy) for at, state in text.states.items() if state.holders[text])
        return {at: copy for at, copy in states if copy is not None and at >= LEAST and not at % BLOCK}

    def _write_next(self, text: Text, place: Place, progress: _Progress, goals: dict[str, int]) -> bool:
        """Pass over what is there already, and hand the writer the next piece with its taps, or a state."""
        done = progress.done
        there = []
        writes = len(self._writes)
        for kind, goal in goals.items():
            if kind == STATE and (len(self._writes) > writes or done[ROWS] < goal):
                break
            for file, source in self._wanted(kind, text, place, done[kind], goal):
                if (found := self._find(kind, text, file.start, file.end)).end == file.end:
                    there.append(found.name)
                elif not any(name.startswith(file.name) for _, name in self._writes.values()):
                    if not isinstance(source, list) and self._cache.moves.ahead(source, writing=False):
                        break
                    if (arrays := self._arrays(file, source)) is not None:
                        self._writes[self._files.write(file.name, file.keys, arrays, progress.used_ns)] = (
                            text,
                            file.name,
                        )
                    done[kind] = file.end
                    break
            else:
                done[kind] = goal
        if there:
            self._files.touch(there, progress.used_ns)
        return len(self._writes) > writes

    def _wanted(self, kind: str, text: Text, place: Place, done: int, goal: int) -> Iterator[tuple[_File, _Source]]:
        """The files between these positions, each with where its content is."""
        if kind == STATE:
            for at, copy in sorted(self._states(text).items()):
                if done < at <= goal:
                    yield self._file(kind, text, at - BLOCK, at), copy
            return
        blocks = (
            self._taps.blocks_of(text.tokens[:goal], text.salt) if self._taps and kind == TAPS and done < goal else []
        )
        for start in range(done - done % PIECE, goal if done < goal else 0, PIECE):
            end = min(goal, start + PIECE)
            if kind == ROWS:
                yield self._file(kind, text, start, end), place
                continue
            last = list(takewhile(lambda block: block is not None, reversed(blocks[start // BLOCK : end // BLOCK])))
            opening = blocks[: self._taps.opening // BLOCK] if self._taps and not start else []
            if opening and None not in opening and BLOCK * len(last) < end:
                yield self._file(kind, text, 0, BLOCK * len(opening)), cast(list[int], opening)
            if last:
                yield self._file(kind, text, end - BLOCK * len(last), end), cast(list[int], last[::-1])

    def _arrays(self, file: _File, source: _Source) -> Saved | None:
        """None without the memory for them."""
        if isinstance(source, Copy):
            return cast(Saved, source.pieces[file.start if file.kind == ROWS else 0])
        if isinstance(source, int):
            save = cast(SavingTarget, self._model).save_rows
            return cast(Saved | None, if_memory_allows(save, self._cache.rows, source, file.end, file.start))
        assert self._taps is not None
        rows = self._taps.store.rows
        return [rows.reshape(-1, BLOCK * rows.shape[1])[source].reshape(-1).view(np.uint8)]


def _reach(file: _File) -> int:
    return file.end if file.keys else 0
