"""A session of two ranks that uses every kind of plan and query, and a peer in memory that replays one side of it."""

import selectors
import struct
import tempfile
import threading
from collections import deque
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import numpy as np

from dspark.models.engines.packed.target import PackedTarget
from dspark.models.segments import Segment
from dspark.parallel.connection import ARRAY, MESSAGE, RankConnection
from dspark.parallel.group import RankGroup
from dspark.parallel.rendezvous import Membership
from dspark.parallel.system import RankSystem
from dspark.sampling.group_verification import ShardedRound, verify_rounds
from dspark.sampling.logit_edits import BlockStates, LogitEdits, first_state
from dspark.sampling.philox import Keys
from dspark.sampling.processors import SamplingPolicy
from dspark.sampling.verify import verify_match
from dspark_spark.ranks import group_target
from tests.dspark.models.random_sources import table_of
from tests.dspark.parallel.families import FAMILIES, tensors_of
from tests.dspark.parallel.threads import leading, own_library

FAMILY_NAMES = ("qwen2", "qwen3.5", "qwen4", "gemma3")
"""A plain KV cache, a recurrent state, one with an indexer and n-grams, and sliding windows."""
HEADER = struct.Struct("<4sQQ")
SLOT_TOKENS = 64
PROMPT_TOKENS = 16
MAX_CACHE_BYTES = 64 << 20
"""The memory that the follower lets rank 0 take."""
_POLICIES = (SamplingPolicy(1.0), SamplingPolicy(0.7, top_p=0.9), SamplingPolicy(1.0, top_n_sigma=1.0))


@dataclass
class Step:
    """What one rank sends in a step: rank 0's plan as msgpack, and its part of each exchange."""

    plan: bytes | None
    arrays: list[bytes] = field(default_factory=list)


@dataclass
class Session:
    """A tiny model, and the steps that each rank has sent."""

    config: object
    stored: dict
    ngram_table: object
    steps: tuple[list[Step], list[Step]] = field(default_factory=lambda: ([], []))

    def run(self, group, library=None, sampler="vocabulary"):
        """Be one of the two ranks. Raises GroupBrokenError."""

        def load(positions, share):
            options = {"max_positions": positions, "share": share, "ngram_table": self.ngram_table}
            model = PackedTarget(self.config, self.stored, threads=1, **options)
            if library is not None:
                model._network.panels.native = library
            return model

        if group.rank:
            group_target.follow(group, self.config, sampler, load, MAX_CACHE_BYTES)
        else:
            _drive(group_target.lead(group, self.config, sampler, load, SLOT_TOKENS))


def _drive(target):
    """Use a group as the engine does."""
    has_state = target.description.saves_states
    cache = target.new_cache(2, SLOT_TOKENS)
    prompt = Segment(0, 0, list(range(PROMPT_TOKENS)), rollback_floor=PROMPT_TOKENS)
    target.forward(cache, [prompt, Segment(1, 0, [5])], logit_rows=[PROMPT_TOKENS - 1])
    rows = target.save_kv(cache, 0, PROMPT_TOKENS)
    state = target.save_state(cache, 0, PROMPT_TOKENS) if has_state else None
    target.free_slot(cache, 1)
    target.copy_kv(cache, 0, 1, PROMPT_TOKENS)
    target.restore_kv(cache, rows, 1, PROMPT_TOKENS)
    if has_state:
        target.restore_state(cache, state, 1)
    logits = target.forward(cache, [Segment(0, PROMPT_TOKENS, [1, 2]), Segment(1, PROMPT_TOKENS, [3])]).logits
    _verify(logits)

    stored_rows = rows.collect()
    stored_state = state.collect() if has_state else None
    with suppress(ValueError):  # the disk tier takes that for a damaged file, and the group goes on
        target.restore_kv(cache, stored_rows, 1, PROMPT_TOKENS)
        if has_state:
            target.restore_state(cache, stored_state, 1)
    del rows, state
    target.save_kv(cache, 0, PROMPT_TOKENS)


def _verify(logits):
    edits = first_state(LogitEdits(logit_bias={7: 2.0}, bad_words=((9,),)), [1], logits.vocab)

    def rule(tickets_at):
        return verify_match(tickets_at, [], PROMPT_TOKENS, Keys(1, 0, 0, 0))

    rounds = [ShardedRound(row, policy, BlockStates(edits, []), [], [], rule) for row, policy in enumerate(_POLICIES)]
    assert all(-1 <= token < logits.vocab for token in logits.rank.best)
    if -1 not in logits.rank.best:  # as in `GroupLogits.verify`
        assert all(verdict is None or 0 <= verdict.token < logits.vocab for verdict in verify_rounds(logits, rounds))


class MemorySocket:
    """A socket whose peer has sent `incoming` and closed the connection."""

    def __init__(self, incoming=b""):
        self.incoming = bytearray(incoming)

    def recv(self, size):
        data = bytes(self.incoming[:size])
        del self.incoming[:size]
        return data

    def recv_into(self, buffer):
        data = self.recv(len(buffer))
        buffer[: len(data)] = data
        return len(data)

    def send(self, data):
        return len(data)

    def _ignore(self, *_):
        pass

    sendall = setsockopt = setblocking = settimeout = shutdown = close = __exit__ = _ignore

    def __enter__(self):
        return self


class ReplayingPeer(MemorySocket):
    """The work connection to a rank that sends these `steps`. `alter(index, frame)` may change each whole frame.

    It fits its arrays to the sizes that the other rank sends, so that a changed plan is not refused for those alone.
    """

    def __init__(self, steps, alter=lambda _, frame: frame):
        super().__init__()
        self._steps = steps
        self._alter = alter
        self._step_number = 0
        self._frame_count = 0
        self._arrays = deque()

    @property
    def is_exhausted(self):
        return self._step_number >= len(self._steps)

    def send(self, data):
        kind, _, length = HEADER.unpack_from(data)
        if kind == MESSAGE:
            self._begin_step()
        else:
            recorded = self._arrays.popleft() if self._arrays else b""
            self._queue(ARRAY, recorded[:length].ljust(length, b"\0"))
        return len(data)

    def recv(self, size):
        if not self.incoming and not self.is_exhausted and self._steps[self._step_number].plan is not None:
            self._queue(MESSAGE, self._begin_step().plan)
        return super().recv(size)

    def _begin_step(self):
        step = self._steps[min(self._step_number, len(self._steps) - 1)]
        self._step_number += 1
        self._arrays = deque(step.arrays)
        return step

    def _queue(self, kind, body):
        self.incoming += self._alter(self._frame_count, HEADER.pack(kind, self._step_number, len(body)) + body)
        self._frame_count += 1


class _AlwaysReady(selectors.BaseSelector):
    def __init__(self):
        self._events = []

    def register(self, _socket, events, data=None):
        self._events.append((SimpleNamespace(data=data), events))

    def modify(self, *_):
        pass

    def select(self, _timeout=None):
        return self._events

    unregister = get_map = modify


class _UnwaitingFlag(threading.Event):
    def wait(self, _timeout=None):
        return self.is_set()


class InstantSystem(RankSystem):
    """A system in which nothing waits, and whose one thread, that of the heartbeats, runs only as `watch()`."""

    def flag(self):
        return _UnwaitingFlag()

    def selector(self):
        return _AlwaysReady()

    def spawn(self, work, _name):
        self.watch = work
        return lambda: None


def group_with(rank, work, heartbeats=b"", system=None):
    """Return one rank's view of a pair, whose other rank is the socket `work`."""
    peer = 1 - rank
    connections = [RankConnection(work, peer)], [RankConnection(MemorySocket(heartbeats), peer)]
    membership = Membership(rank, "0", ["desk", "laptop"], *connections)
    group = RankGroup(membership, 1e6, 1e6, system or InstantSystem(), compact=True)
    group.max_plan_bytes = MAX_CACHE_BYTES  # the real limit is more than the sanitizer lets a process allocate
    return group


def record_all_families():
    """Return a session of each of `FAMILY_NAMES`."""
    with tempfile.TemporaryDirectory() as folder:
        libraries = [own_library(Path(folder, f"rank-{rank}")).kwargs["return_value"] for rank in range(2)]
    configs = [FAMILIES[name] for name in FAMILY_NAMES]
    return [_record(config, tensors_of(config), table_of(config), libraries) for config in configs]


def _record(config, stored, ngram_table, libraries):
    """Return the session of two real ranks, each of which computes with one of the `libraries`."""
    session = Session(config, stored, ngram_table)
    write = RankConnection._write

    def write_and_record(connection, kind, step, body):
        steps = session.steps[1 - connection.peer]
        steps += [Step(None) for _ in range(len(steps), step)]
        if kind == MESSAGE and step:
            steps[-1].plan = bytes(body)
        elif step:
            steps[-1].arrays.append(bytes(body))
        write(connection, kind, step, body)

    def run(group):
        group.compact = True
        session.run(group, libraries[group.rank])

    with patch.object(RankConnection, "_write", write_and_record), leading(2, run, backend="tcp") as group:
        run(group)
    return session


def spoil_numbers(random, data):
    """Return `data` with one aligned number replaced by an extreme one of the types that ranks exchange."""
    dtype = np.dtype(random.choice(("<i8", "<i8", "<f8", "<f8", "<i4", "<f4", "<f2")))
    values = np.frombuffer(data[: len(data) - len(data) % dtype.itemsize], dtype).copy()
    if values.size:
        index = random.choice((0, -1, random.randrange(values.size)))
        if dtype.kind == "i":
            extremes = (np.iinfo(dtype).min, np.iinfo(dtype).max, -1, 0, 1, 1 << 30, values[index] ^ 1)
        else:
            extremes = (np.nan, np.inf, -np.inf, np.finfo(dtype).max, np.finfo(dtype).min, 0, 0.5, -1, 300, 1e4)
        values[index] = random.choice(extremes)
    return values.tobytes() + data[values.nbytes :]
