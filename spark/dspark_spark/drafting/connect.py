"""Connects an engine to its draft workers, given their addresses or a file that lists them.

A *link* is the connection to one worker, and a *pool* balances requests over several workers, its *members*. The *tap
store* keeps taps in RAM, so that another worker can take a request over, and so that a prefix cache hit still has its
taps.
"""

import logging
import math
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from contextlib import contextmanager
from copy import replace
from pathlib import Path

from dspark.errors import UserError
from dspark.startup.speculative import ResolvedDrafter
from dspark.targets.outline import TargetOutline
from dspark_proto.limits import SLOTS_MAX
from dspark_proto.transports import Security, TransportError
from dspark_proto.transports.security import NO_SECURITY
from dspark_spark.drafting import workers_file
from dspark_spark.drafting.choice.drafter_choice import DrafterChoice
from dspark_spark.drafting.choice.machines import DraftingMachine, LocalDrafter, MemberSync
from dspark_spark.drafting.client import DraftClient
from dspark_spark.drafting.draft_link import DraftLink
from dspark_spark.drafting.draft_pool import DraftPool
from dspark_spark.drafting.member_maker import MemberMaker, UnusableCheckpointError
from dspark_spark.drafting.pool_members import PoolMember
from dspark_spark.drafting.tap_store import BLOCK, TapStore
from dspark_spark.drafting.workers_file import WorkerLine, WorkersWatch

logger = logging.getLogger(__name__)

GIB = 2**30


@contextmanager
def connect(
    target: TargetOutline,
    drafter: ResolvedDrafter,
    workers: Sequence[str] | Path,
    *,
    slots: int = 16,
    security: Security = NO_SECURITY,
    deadline_ms: int = 1000,
    worker_context: int = 2048,
    tap_memory_gib: float = 4.0,
    cache_taps: bool = True,
    audit_rate: float = 1.0,
    store: TapStore | None = None,
    checkpoint_line: str | None = None,
) -> Iterator[DraftClient]:
    """Open a client for up to `slots` running requests, without waiting for a worker. Raises UserError.

    `workers` lists addresses, or is a workers file that is watched for changes. `worker_context` is the workers'
    `--max-context`. With `cache_taps`, taps are kept for hits in the engine's prefix cache, within `tap_memory_gib`.
    An engine that must allocate this memory earlier passes a `store` from `new_tap_store` instead.
    `checkpoint_line` is the workers' `--checkpoint-line`.
    """
    if store is None and drafter.config.tap_width:
        store = new_tap_store(tap_memory_gib, drafter, slots, cache_taps)
    link_slots = min(slots, SLOTS_MAX)
    maker = MemberMaker(
        target,
        target.tokenizer(),
        drafter,
        security,
        link_slots,
        deadline_ms,
        allow_v1=False,
        checkpoint_line=checkpoint_line,
    )
    link, watch = open_links(maker, workers)
    try:
        if watch is not None:
            watch.start()
        window = min(worker_context, drafter.config.max_context)
        yield DraftClient(drafter, link, store, window=window, audit_rate=audit_rate)
    finally:
        if watch is not None:
            watch.stop()
        link.close()


def new_tap_store(gib: float, drafter: ResolvedDrafter, slots: int, caches: bool) -> TapStore:
    """Return a store of `gib` for the taps of `slots` requests. Raises UserError if that is too little or too much."""
    positions = tap_positions(gib, drafter, slots)
    try:
        return TapStore(positions, drafter.config.tap_width, positions if caches else 0)
    except MemoryError, OverflowError:
        raise UserError(
            "this machine does not grant that much: give less", option="tap_memory_gib", value=f"{gib:g}"
        ) from None


def tap_positions(gib: float, drafter: ResolvedDrafter, slots: int) -> int:
    """Return how many tokens' taps fit into `gib`. Raises UserError if that is too little for `slots` requests."""
    row_bytes = 2 * drafter.config.tap_width  # taps are bf16
    # A request needs two blocks, and a drafter with a window two more for the text's first tokens.
    min_positions = (4 if drafter.config.draft_window else 2) * BLOCK * slots
    positions = int(gib * GIB) // row_bytes
    if positions < min_positions:
        needed_gib = math.ceil(1000 * min_positions * row_bytes / GIB) / 1000
        reason = f"that is too little for {slots} requests: give at least {needed_gib:g}"
        raise UserError(reason, option="tap_memory_gib", value=f"{gib:g}")
    return positions


def open_links(maker: MemberMaker, workers: Sequence[str] | Path) -> tuple[DraftLink | DraftPool, WorkersWatch | None]:
    """Return a pool (or a link, for a single worker), and the workers file's watcher, which the caller starts.

    A line with an unusable checkpoint is left out at the start, because a lost canary must not keep a verifier down.
    Its worker joins once the checkpoint is usable. An edit that adds such a line is refused as a whole.
    Raises UserError for a file, address, secret or key that cannot be used.
    """
    if not isinstance(workers, Path):
        with _errors_naming_option("--worker"):
            return _link_or_pool(_make_members(maker, workers)), None
    path = workers
    content = workers_file.read(path)
    with _errors_naming_option(workers_file.OPTION, path):
        lines = workers_file.parse(content, path)
        members, errors = _members_by_line(maker, lines, known={}, may_fail=lines)
        pool = DraftPool(list(members.values()))
    for error in errors.values():
        logger.warning("%s (this worker is left out)", error)

    def apply(new_lines: Sequence[WorkerLine]) -> None:
        nonlocal members, errors
        with _errors_naming_option(workers_file.OPTION, path):
            new_members, new_errors = _members_by_line(maker, new_lines, known=members, may_fail=errors)
            if new_members != members:
                pool.set_members(list(new_members.values()))
                logger.info("%s %s: %d workers", workers_file.OPTION, path, len(new_members))
        members = new_members
        errors = new_errors
        report(None)

    def report(trouble: str | None) -> None:
        pool.trouble = trouble or next(iter(errors.values()), None)
        if trouble is not None:
            logger.warning("%s (nothing was changed)", trouble)

    report(None)
    return pool, WorkersWatch(path, content, apply, report, needs_retry=lambda: bool(errors))


def open_with_local_drafter(
    maker: MemberMaker,
    local_drafter: LocalDrafter | None,
    named: Sequence[str],
    joined: Callable[[], Sequence[DraftingMachine]] | None,
) -> tuple[DraftLink | DraftPool, MemberSync | None]:
    """Open the links of `dspark serve`, which may have both a local drafter and remote ones.

    `named` holds the addresses given with `--worker`. `joined` returns the paired machines, and is None if no machine
    can join. Without other machines there is nothing to choose, so no `DrafterChoice` is set up.
    """

    def member_at(endpoint: str) -> PoolMember:
        if local_drafter is not None and endpoint in local_drafter.endpoints:
            endpoint_maker = replace(maker, security=local_drafter.security_of(endpoint))
        else:
            # The endpoint of a paired machine is in this process, and the pairing protects the rest.
            # That machine has the very files that this server started with, and names them by their digest.
            endpoint_maker = replace(maker, security=NO_SECURITY, checkpoint_line=None)
        return endpoint_maker.make([WorkerLine(endpoint)])[0]

    if local_drafter is not None and not named and joined is None:
        return _link_or_pool([replace(member_at(endpoint), place="own") for endpoint in local_drafter.endpoints]), None
    choice = DrafterChoice(has_local=local_drafter is not None, in_passes=maker.drafter.is_autoregressive)
    pool = DraftPool([], choice=choice)
    with _errors_naming_option("--worker"):
        return pool, MemberSync(pool, local_drafter, _make_members(maker, named), joined or (lambda: ()), member_at)


def _make_members(maker: MemberMaker, addresses: Sequence[str]) -> list[PoolMember]:
    if len(set(addresses)) < len(addresses):
        raise UserError("an address is there twice: name every worker once", option="--worker")
    return maker.make([WorkerLine(address) for address in addresses])


def _members_by_line(
    maker: MemberMaker,
    lines: Sequence[WorkerLine],
    known: Mapping[WorkerLine, PoolMember],
    may_fail: Container[WorkerLine],
) -> tuple[dict[WorkerLine, PoolMember], dict[WorkerLine, str]]:
    """Return the members of a workers file, and the errors of the lines in `may_fail` whose checkpoints are unusable.

    A `known` line is not checked again: its drafter may have been deleted, which must not block edits to the file.
    """
    members = {}
    errors = {}
    for line in lines:
        try:
            members[line] = known.get(line) or maker.make([line])[0]
        except UnusableCheckpointError as error:
            if line not in may_fail:
                raise
            errors[line] = str(error)
    return members, errors


def _link_or_pool(members: Sequence[PoolMember]) -> DraftLink | DraftPool:
    return members[0].link() if len(members) == 1 else DraftPool(members)


@contextmanager
def _errors_naming_option(option: str, value: object = "") -> Iterator[None]:
    """Turn a transport's error into a UserError that names the option at fault."""
    try:
        yield
    except TransportError as error:
        raise UserError(str(error), option=option, value=value) from None
