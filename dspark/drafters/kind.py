"""What a kind of drafter offers: a `DrafterSpec` to the verifier, and a `Drafter` to the worker.

A kind gives logits and a guess at their acceptance, and nothing more. It never sees a random number: rows, draws, the
wire and the audit are the same for all kinds, so no kind can make the output inexact.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, TypeAlias, runtime_checkable

import numpy as np
from numpy.typing import NDArray

from dspark.models.config import DecoderConfig, TargetSizes
from dspark.models.engines.engine import AUTO, Options
from dspark.models.engines.footprint import Footprint
from dspark.models.engines.shares import Shareable
from dspark.models.segments import FINAL_NORM, Logits, Taps, Target
from dspark.targets.outline import TargetOutline
from dspark_proto import Compatibility, Lane

if TYPE_CHECKING:
    from dspark.drafters.round_buffers import RoundBuffers
    from dspark.parallel.group import RankGroup

COLD = 0.5
"""Below this temperature a text mostly takes the likeliest token."""
MATCH_SUPPORT = 64
"""Entries of the row behind an ids-only draft; it does not travel."""


class ContextError(RuntimeError):
    """A slot cannot take these rows. Its steps are refused until the verifier begins its context anew."""


class DrafterSpec(Protocol):
    """All that a verifier knows of a drafter. It is a dataclass in which `reach` is a field."""

    @property
    def location(self) -> Path:
        """What a worker's `--drafter` calls it."""

    @property
    def vocab_size(self) -> int:
        """The target's."""

    @property
    def target_layer_ids(self) -> tuple[int, ...]:
        """The layers whose outputs are its taps; none for a drafter that reads tokens."""

    @property
    def tap_width(self) -> int:
        """Features of one row of concatenated taps."""

    @property
    def max_depth(self) -> int: ...

    @property
    def usual_depth(self) -> int:
        """The depth of a config that names none."""

    @property
    def usual_support(self) -> int | None:
        """Entries of a sampled row where the config names none; None for as many as the temperature needs."""

    @property
    def tail(self) -> int | None:
        """How many of the last positions its network attends to; None for all that it is given."""

    @property
    def reach(self) -> int | None:
        """The size of the `Window` that it is given of a longer text; None for as much as a worker has room for."""

    @property
    def max_context(self) -> int: ...

    def footprint(self, options: Options) -> Footprint:
        """What one worker with these options takes for it, `within_reach`. Raises ModelConfigError."""

    def download(self) -> None:
        """Fetch those of its files that a verifier needs too, for `compatibility`. Raises ModelConfigError."""

    def compatibility(self, target: TargetOutline, tokenizer_hash: bytes) -> Compatibility:
        """Its identity: what both sides say in HELLO. Raises ModelConfigError."""


class Needs(NamedTuple):
    """The tensors that a worker reads for a drafter, by their names in the files. Headers and tokenizers come anyway.

    own: the drafter's folder or GGUF on this disk, which may be the target's. is_head: a worker calls it `mtp:OWN`.
    turns: what a draft model's chat template writes, so that the other machine need not run it.
    """

    own: Path
    of_own: Callable[[str], bool]
    of_target: Callable[[str], bool] = lambda name: False
    is_head: bool = False
    turns: tuple[str, ...] = ()


@runtime_checkable
class Portable(Protocol):
    """A `DrafterSpec` that a machine which has joined can run."""

    def needs(self, target: TargetOutline) -> Needs:
        """Downloads what this disk lacks of them. Raises ModelConfigError, also to say why it cannot run elsewhere."""


def drafts_in_passes(spec: DrafterSpec) -> bool:
    """Whether each draft takes a pass of its own, as with a draft model or an MTP head; else a pass gives a block.

    A spec whose taps do not tell says `in_passes`.
    """
    return not spec.tap_width or FINAL_NORM in spec.target_layer_ids or getattr(spec, "in_passes", False)


@dataclass(frozen=True, slots=True)
class DraftPolicy:
    """How one request drafts, fixed when its slot is opened.

    temperature: 0 is greedy (one-entry rows). support: entries of a row at most; 0 for rows over the whole draft
    vocabulary. lane: what the rows are for.
    """

    temperature: float
    support: int
    lane: Lane

    @property
    def ids_only(self) -> bool:
        """One-entry rows of tokens that are drawn: only the ratio lane looks at rows."""
        return self.lane is not Lane.RATIO

    @property
    def certain(self) -> bool:
        """Whether each row that travels holds its drafted token alone."""
        return self.ids_only or self.temperature == 0

    @property
    def cold(self) -> bool:
        """The match lane drafts coldly for texts of any temperature."""
        return self.temperature < COLD and self.lane is not Lane.MATCH

    @property
    def entries(self) -> int:
        """How many of the best logits a row is made of; 0 for all."""
        return 1 if self.temperature == 0 else MATCH_SUPPORT if self.ids_only else self.support


@dataclass(slots=True)
class Chain:
    """One request's round. tokens: what follows the context of its slot: the anchor, then the drafts so far.

    remember: the worker works ahead for this request, and may ask for the same text again. settled: the ratio lane has
    begun to draw, so each further outlook must take the same work, whatever the tokens are and whatever is remembered.
    ends_below: the next draft is the last if its confidence is less.
    """

    slot: int
    depth: int
    policy: DraftPolicy
    tokens: list[int]
    remember: bool = False
    settled: bool = False
    ends_below: float = 0.0


class Outlook(NamedTuple):
    """What may follow a chain.

    logits: by draft id, before the temperature; None drafts `token` outright. belief: logit of the chance that the
    draft is accepted if those before it are; None is no opinion. ids: the target's id of each logit, ascending, where
    those are only some of the `draft_ids`.
    """

    logits: Logits | None
    belief: float | None
    token: int = -1
    ids: NDArray[np.int32] | None = None


class DrafterSlots(Protocol):
    """A loaded drafter with the memory of all its slots. Positions count from the start of a slot's context.

    draft_ids: the target's id of each logit, ascending. stop_below: a chain ends once the chance that all of it is
    accepted is below this; 0 where a further draft costs nothing. works_ahead: it needs no taps, so it gives the logits
    after any tokens, also between rounds, and remembers them where a chain asks for that. even_passes: the outlook
    after a draft takes the same time whatever token that is; not so where the token chooses experts, or has to be
    spelled in other tokens.
    """

    draft_ids: NDArray[np.int32]
    stop_below: float
    works_ahead: bool
    even_passes: bool

    def open(self, slot: int, scope: Hashable) -> None:
        """The slot has a new, empty context. Only contexts of one scope may share what was computed for them."""

    def close(self, slot: int) -> None:
        """Nobody holds the slot any more."""

    def add_tokens(self, slot: int, first: int, tokens: Sequence[int]) -> None:
        """Committed tokens; some may be known already. A drafter that reads taps may miss some."""

    def add_taps(self, slot: int, first: int, taps: Taps) -> None:
        """The next rows of the context [rows, tap width]. A drafter that reads tokens may get rows of no width.

        Raises ContextError.
        """

    def move(self, slot: int, start: int) -> None:
        """Make room for `start` positions, counted since `open`: by forgetting the first so many, as a rule.

        It has been told the tokens up to there. The taps from there on come again, and positions count as before.
        """

    def catch_up(self) -> bool:
        """Do a short slice of the work on contexts that it has put off; False when there was none."""


class HostDrafter(DrafterSlots, Protocol):
    """A drafter that gives its logits to the host, position by position."""

    def begin(self, chains: Sequence[Chain]) -> None:
        """A round of these requests starts; each chain holds its anchor."""

    def next_logits(self, chains: Sequence[Chain]) -> Iterator[Outlook | None]:
        """The outlook of each of these chains, or None to end it. Each is valid until the next is taken."""


@runtime_checkable
class CompiledDrafter(HostDrafter, Protocol):
    """A `HostDrafter` that never ends a chain early, and gives the same outlooks in C too."""

    def compiled_outlook(self, chain: Chain) -> int:
        """The address of an `Outlook` of native/rows.h for a chain that has begun. Valid until the next call."""


class Shape(NamedTuple):
    """The static sizes of a round on a device. batch: requests, with padding. span: no context is longer. width: no row
    has more entries.
    """

    batch: int
    span: int
    width: int


@runtime_checkable
class DeviceDrafter(DrafterSlots, Protocol):
    """A drafter whose logits stay on a GPU, in `buffers`. spans: all that `stage` may answer.

    `first` and `next` may be captured as CUDA graphs: they depend on nothing but device memory, batch and span.
    """

    @property
    def buffers(self) -> RoundBuffers: ...

    @property
    def spans(self) -> list[int]: ...

    @property
    def eager_because(self) -> str | None:
        """Why its steps must not be captured, if so."""

    def ready(self, chains: Sequence[Chain]) -> list[bool]:
        """A round of these requests starts: which of them can have drafts."""

    def stage(self, chains: Sequence[Chain], batch: int) -> int:
        """Write its part of `batch` records, for these chains and padding. Returns the span."""

    def rehearse(self, shape: Shape, random: np.random.Generator) -> None:
        """`stage` made-up requests. No slot is open yet."""

    def upload(self, batch: int) -> None: ...

    def first(self, shape: Shape) -> None:
        """Compute the outlooks after the anchors."""

    def next(self, shape: Shape) -> None:
        """Compute the outlooks after the tokens that were just drawn."""

    def took(self, chain: Chain, drafts: Sequence[int]) -> int:
        """The device has drawn these tokens, as many as the batch's longest chain has. Returns how many count."""


Drafter: TypeAlias = HostDrafter | DeviceDrafter


class Beside(NamedTuple):
    """The target in whose process and thread a drafter runs, and the cache of its requests.

    place: for a slot of the drafter's whose request waits for drafts, its slot of that cache and its committed rows.
    """

    target: Target
    cache: Any
    place: Callable[[int], tuple[int, int] | None]


@dataclass(frozen=True, slots=True)
class Loading:
    """How a worker wants its drafter. length: of a context. copy: favour what a text has said before.

    stop_below: see `DrafterSlots`; None for the kind's own. block_size: drafts of a block, from the spec's
    `usual_depth` to its `max_depth`; None for the usual. work_ahead: the operator insists on it. shortlist: how many of
    the first ids an MTP head always has; 0 for all, None for the usual.
    """

    device: str
    dtype: str
    slots: int
    length: int
    threads: int | None = None
    copy: bool = True
    group: RankGroup | None = None
    stop_below: float | None = None
    block_size: int | None = None
    work_ahead: bool = False
    engine: str = AUTO
    engine_options: Options = field(default_factory=Options)
    """Those that have no field above."""
    shortlist: int | None = None
    pool: int | None = None
    """For a drafter whose footprint `pools`: the contexts of all slots together have no more positions."""
    beside: Beside | None = None
    turns: tuple[str, ...] | None = None
    """`Needs.turns`, on a joined machine. It runs no template then, even if there are none."""

    @property
    def options(self) -> Options:
        """For the engine of a draft model."""
        ranks = self.group.size if self.group else 1
        rest = self.engine_options
        return replace(
            rest, engine=self.engine, device=self.device, dtype=self.dtype, threads=self.threads, ranks=ranks
        )


class Kind(Protocol):
    """A module of the register. All its functions raise ModelConfigError for what cannot be used.

    METHOD: its name in `--speculative-config`; None for a kind that goes with any.
    """

    @property
    def METHOD(self) -> str | None: ...

    def claims(self, where: str) -> bool:
        """Whether this is one of its drafters, by a look that downloads no weights."""

    def read(self, where: str, target: DecoderConfig | TargetSizes) -> DrafterSpec:
        """The drafter, checked against the target. Its weights may still be on the hub."""

    def load(self, location: Path, target: TargetOutline, loading: Loading) -> Drafter:
        """On a worker's only rank, or its leader."""

    def sizes(self, location: Path) -> Shareable:
        """Of the network that a worker's ranks share out."""

    def follow(self, location: Path, target: TargetOutline, loading: Loading) -> None:
        """Compute for the leader of `loading.group` until it stops."""
