"""The interfaces that every kind of drafter implements.

A `DrafterKind` recognizes and loads one type of drafter, such as draft models or MTP heads. It gives the verifier a
`DrafterSpec`, which describes the drafter without loading it, and gives the worker a `Drafter`, which computes. The two
compare their models in the handshake message HELLO.

In a round, the worker grows a `DraftChain` of drafts for each request, and asks for a `DraftOutput` on each next token.
A chain starts at the *anchor*, the request's last committed token. A *slot* holds one request's context: its tokens, or
its *taps*, which are hidden states of the target. To *work ahead* is to draft the next round during verification.

A drafter returns logits and an estimate of acceptance, and nothing more. It never sees a random number. Draft
distributions, sampling and the protocol are the same for all kinds, so no kind can make the output inexact. The
acceptance mode `ratio` is standard rejection sampling, and the only mode that sends the draft distributions.
"""

from collections.abc import Callable, Hashable, Iterator, Sequence
from copy import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, cast, runtime_checkable

import numpy as np
from msgspec import Struct, field
from numpy.typing import NDArray

from dspark.models.config import DecoderConfig, TargetSizes
from dspark.models.description import ModelDescription
from dspark.models.engines.engine import AUTO, ModelEngineOptions
from dspark.models.engines.footprint import Footprint
from dspark.models.engines.shares import Shareable
from dspark.models.segments import EMBEDDING_TAP, FINAL_NORM, Logits, Taps, Target
from dspark.targets.checkpoint_line import is_line
from dspark.targets.identity import token_map_hash
from dspark.targets.outline import TargetOutline
from dspark_proto import Compatibility, Dtype, Lane

if TYPE_CHECKING:
    import torch
    from torch import Tensor

    from dspark.drafters.proposer import Draw
    from dspark.parallel.group import RankGroup

NEARLY_GREEDY_TEMPERATURE = 0.4
"""The draft temperature below which sampling mostly picks the likeliest token."""
MATCH_SUPPORT = 64
"""The top-k from which drafts are sampled when only their ids, and no distributions, are sent to the verifier."""
MAX_GPU_BATCH = 32
"""The most requests of a worker's pass on a GPU. A larger batch is split, since products are compute-bound by then."""
_EMBEDDING_TAP_IN_HELLO = FINAL_NORM - 1
"""The number of the embedding's tap in HELLO, where tap numbers cannot be negative. Peers only compare them."""


class ContextError(RuntimeError):
    """A slot cannot accept these taps. It gets no drafts until the verifier sends its context again."""


class DrafterSpec(Protocol):
    """All that a verifier knows of a drafter. It is a dataclass in which `draft_window` is a field."""

    @property
    def location(self) -> Path:
        """The value of `--drafter` that makes a worker load it.

        It may be a name on the hub, so convert it with `as_posix()`, which keeps the slash on Windows.
        """

    @property
    def vocab_size(self) -> int:
        """The size of the target's vocabulary."""

    @property
    def target_layer_ids(self) -> tuple[int, ...]:
        """The target layers whose outputs the drafter reads. It is empty for a drafter that reads only tokens."""

    @property
    def tap_width(self) -> int:
        """The number of features in one token's concatenated taps."""

    @property
    def max_depth(self) -> int:
        """The maximum number of drafts in a round."""

    @property
    def default_depth(self) -> int:
        """The default number of drafts in a round."""

    @property
    def default_support(self) -> int | None:
        """The default top-k of a draft distribution, or None to choose it by the temperature."""

    @property
    def sliding_window(self) -> int | None:
        """The sliding window of the network's attention, or None if it attends to its whole context."""

    @property
    def draft_window(self) -> int | None:
        """The size of the `SlidingDraftWindow`, or None for the whole capacity of a worker's slot."""

    @property
    def max_context(self) -> int:
        """The longest context that the drafter supports, in tokens."""

    def footprint(self, options: ModelEngineOptions) -> Footprint:
        """Return the memory that one worker needs, given the draft context window. Raises ModelConfigError."""

    def download(self) -> None:
        """Fetch the drafter's files that a verifier needs for `compatibility`. Raises ModelConfigError."""

    def compatibility(self, target: TargetOutline, tokenizer_hash: bytes) -> Compatibility:
        """Return the identity that verifier and worker compare in HELLO. Raises ModelConfigError."""


class RequiredTensors(NamedTuple):
    """The tensors that a machine in `dspark join` fetches to run a drafter. Headers and tokenizers are always sent."""

    drafter_path: Path
    """The drafter's folder or GGUF on this disk, which may also be the target's."""
    of_drafter: Callable[[str], bool]
    """A predicate on the names of tensors in the drafter's files."""
    of_target: Callable[[str], bool] = lambda name: False
    """A predicate on the names of tensors in the target's files."""
    is_head: bool = False
    """Whether the drafter is an MTP head, which a worker loads as `mtp:PATH`."""
    turns: tuple[str, ...] = ()
    """The text that a draft model's chat template puts between messages, so that the other machine need not run it."""


@runtime_checkable
class Portable(Protocol):
    """A `DrafterSpec` whose drafter can run on a paired machine, which downloads its tensors from the server."""

    def required_tensors(self, target: TargetOutline) -> RequiredTensors:
        """Return the tensors that the other machine needs, and download any that this disk lacks.

        Raises ModelConfigError, also to say why the drafter cannot run elsewhere.
        """


def drafts_in_passes(spec: DrafterSpec) -> bool:
    """Return whether each draft takes its own forward pass, as with a draft model or an MTP head.

    Otherwise one pass gives a whole block. A spec can set `in_passes` if its taps do not imply the answer.
    """
    return not spec.tap_width or FINAL_NORM in spec.target_layer_ids or getattr(spec, "in_passes", False)


def wire_tap_layers(target_layer_ids: Sequence[int]) -> tuple[int, ...]:
    """Return the `tap_layers` of a `Compatibility` for a drafter's taps."""
    return tuple(_EMBEDDING_TAP_IN_HELLO if layer == EMBEDDING_TAP else layer for layer in target_layer_ids)


def build_compatibility(
    spec: DrafterSpec,
    target: TargetOutline,
    tokenizer_hash: bytes,
    draft_identity: str,
    draft_ids_hash: bytes = b"",
    *,
    is_part_of_target: bool = False,
) -> Compatibility:
    """Return the identity of a drafter in HELLO. Without `draft_ids_hash`, it drafts the target's whole vocabulary.

    A drafter that `is_part_of_target`, as an MTP head is, has other files in each checkpoint of a line. So the line
    stands for its weights too.
    """
    target_identity = target.identity()
    if is_line(target_identity) and (is_part_of_target or FINAL_NORM in spec.target_layer_ids):
        draft_identity = target_identity
    return Compatibility(
        vocab_size=spec.vocab_size,
        token_map_hash=draft_ids_hash or token_map_hash(np.arange(spec.vocab_size)),
        draft_identity=draft_identity,
        target_identity=target_identity,
        tokenizer_hash=tokenizer_hash,
        tap_layers=wire_tap_layers(spec.target_layer_ids),
        tap_dtype=Dtype.BF16,
        tap_width=spec.tap_width // max(1, len(spec.target_layer_ids)),
    )


def final_tap_width(target: DecoderConfig | TargetSizes) -> int | None:
    """Return the width of the target's tap `FINAL_NORM`, which holds all its residual streams.

    Return None for bare sizes, which do not say how many streams there are.
    """
    if isinstance(target, DecoderConfig):
        return target.residual_width
    if isinstance(target, ModelDescription):
        return target.head_width or target.hidden_size
    return None


class DraftPolicy(Struct, frozen=True):
    """How one request drafts, fixed when its slot is opened.

    A `temperature` of 0 is greedy, and gives draft distributions with one entry. `support` is the maximum number of
    entries, or 0 for the whole draft vocabulary. `lane` is the verifier's acceptance mode.
    """

    temperature: float
    support: int
    lane: Lane

    @property
    def ids_only(self) -> bool:
        """Whether only the drafted ids are sent. Only the `ratio` acceptance mode reads the distributions."""
        return self.lane is not Lane.RATIO

    @property
    def is_one_hot(self) -> bool:
        """Whether each distribution that is sent puts all its mass on the drafted token."""
        return self.ids_only or self.temperature == 0

    @property
    def nearly_greedy(self) -> bool:
        """Whether the request is nearly greedy. In `match` mode, a low draft temperature does not imply that."""
        return self.temperature < NEARLY_GREEDY_TEMPERATURE and self.lane is not Lane.MATCH

    @property
    def entries(self) -> int:
        """The number of top logits that form a draft distribution, or 0 for all."""
        if self.temperature == 0:
            return 1
        return MATCH_SUPPORT if self.ids_only else self.support


class DraftChain(Struct):
    """The drafts of one request in the current round."""

    slot: int
    depth: int
    policy: DraftPolicy
    tokens: list[int]
    """The tokens after the slot's context: the anchor, then the drafts so far."""
    works_ahead: bool = False
    """Whether the worker works ahead for this request, and will ask for other continuations after the round."""
    work_is_fixed: bool = False
    """Whether sampling has begun in `ratio` mode.

    From then on, every output must take the same work, whatever the tokens are and whatever is cached. Otherwise some
    drafts would miss the deadline more often than others, which would bias the output.
    """
    ends_below: float = 0.0
    """The confidence below which the next draft ends the chain."""


class DraftOutput(NamedTuple):
    """A drafter's prediction of the token after a chain."""

    logits: Logits | None
    """The logits by draft id, before the temperature is applied. If this is None, `token` is drafted for certain."""
    confidence_logit: float | None
    """The log-odds that the draft is accepted if all earlier drafts are, or None without an estimate."""
    token: int = -1
    """The token that is drafted if `logits` is None."""
    ids: NDArray[np.int32] | None = None
    """The target's token id of each logit, in ascending order, if the logits cover only some of the `draft_ids`."""


class DrafterSlots(Protocol):
    """A loaded drafter with the memory of all its slots. Positions count from the start of a slot's context."""

    draft_ids: NDArray[np.int32]
    """The target's token id of each logit, in ascending order."""
    stop_below: float
    """A chain ends once the probability that all of it is accepted falls below this. It is 0 if drafts cost nothing."""
    works_ahead: bool
    """Whether it can draft between rounds. It then needs no taps, and can predict after any tokens in a chain."""
    has_constant_pass_time: bool
    """Whether a pass takes the same time for every token, which is not so with MoE routing or another tokenizer."""

    def open(self, slot: int, scope: Hashable) -> None:
        """Give the slot a new, empty context. Only contexts of the same `scope` may share cached prefixes."""

    def close(self, slot: int) -> None:
        """Release the slot."""

    def add_tokens(self, slot: int, first: int, tokens: Sequence[int]) -> None:
        """Add committed tokens from position `first` on.

        Some may be known already. A drafter that reads taps is not guaranteed to get every token.
        """

    def add_taps(self, slot: int, first: int, taps: Taps) -> None:
        """Append taps of the shape [tokens, tap width] to the context. Raises ContextError.

        A drafter that reads only tokens may get taps of width 0.
        """

    def slide_window(self, slot: int, start: int) -> None:
        """Slide the context window, so that it has dropped `start` positions since `open`, usually the earliest.

        The drafter has received the tokens up to `start`. The taps from there on are added again, and positions keep
        their numbers.
        """

    def catch_up(self) -> bool:
        """Run one short chunk of deferred prefill. Return False if there was none."""


class HostDrafter(DrafterSlots, Protocol):
    """A drafter that gives its logits to the host, position by position."""

    def begin(self, chains: Sequence[DraftChain]) -> None:
        """Start a round for these requests. Each chain holds only its anchor."""

    def next_logits(self, chains: Sequence[DraftChain]) -> Iterator[DraftOutput | None]:
        """Yield each chain's output, or None to end that chain. Each is valid until the next is taken."""


class TreeDrafter(HostDrafter, Protocol):
    """A `HostDrafter` that can continue one context in several ways in one pass, for working ahead."""

    branches_per_pass: int
    """The number of chains that take little longer together than a single chain, or 0 if it computes no trees."""

    def branch_logits(self, chains: Sequence[DraftChain]) -> Iterator[tuple[int, DraftOutput | None]]:
        """Run at most one pass for these chains of one slot, and yield the index and output of each that is finished.

        Unfinished chains are asked for again. With `has_constant_pass_time`, a chain always finishes if just its
        last token is new.
        """


def tree_drafter_of(drafter: HostDrafter) -> TreeDrafter | None:
    """Return the drafter if it computes trees."""
    return cast(TreeDrafter, drafter) if getattr(drafter, "branches_per_pass", 0) else None


@runtime_checkable
class CompiledDrafter(HostDrafter, Protocol):
    """A `HostDrafter` that never ends a chain early, and gives the same outputs in C too."""

    def native_draft_source(self, chain: DraftChain) -> int:
        """Return the address of a `DraftSource` of native/rows.h for a started chain, valid until the next call."""


class GpuStepShape(NamedTuple):
    """The static sizes of a *step*, which is the part of a worker's round on a GPU that one CUDA graph runs.

    `batch` is the number of requests, including padding. `depth` is the number of drafts that the step draws for each,
    and `width` bounds the entries of a draft distribution.
    """

    batch: int
    depth: int
    width: int


@runtime_checkable
class DeviceDrafter(DrafterSlots, Protocol):
    """A drafter that drives a `Proposer` on a GPU, where its logits stay.

    `propose` and `estimate_confidences` may be captured in a CUDA graph: they read only device memory and the shape.
    """

    device: torch.device
    slot_count: int
    tap_width: int
    max_depth: int
    step_depths: Sequence[int]
    """The depths that a step may have, in descending order. Enough steps to cover `max_depth` do not exceed it."""
    uses_kernels: bool
    """Whether Triton's kernels have passed a trial on its GPU."""

    @property
    def eager_reason(self) -> str | None:
        """The reason why its steps cannot be captured as CUDA graphs, or None if they can."""

    def ready(self, chains: Sequence[DraftChain]) -> list[bool]:
        """Start a round for these requests, and return which of them can get drafts."""

    def stage(self, chains: Sequence[DraftChain], batch: int) -> None:
        """Start to upload the drafter's inputs for these chains, padded to `batch` requests."""

    def propose(self, shape: GpuStepShape, drawn_count: Tensor, draw: Draw) -> None:
        """Draw the next drafts of the staged chains, which have `drawn_count` [1] from earlier steps."""

    def estimate_confidences(
        self, indices: slice, logits: Tensor, forced_tokens: Tensor, are_nearly_greedy: Tensor
    ) -> Tensor:
        """Return the log-odds [drafts, batch] that the drafts at these indices of a step are accepted, or +inf.

        It is called within `draw`, with their `logits` [drafts, batch, draft vocabulary] and forced tokens.
        """

    def record_drafts(self, chain: DraftChain, drafts: Sequence[int]) -> int:
        """Record the tokens that the GPU drew, and return how many of them are valid.

        `drafts` is padded to the length of the batch's longest chain.
        """


Drafter = HostDrafter | DeviceDrafter


class ColocatedTarget(NamedTuple):
    """The target and its KV cache, for a drafter that runs in the target's process and thread.

    `locate_slot` takes a drafter slot whose request is waiting for drafts. It returns that request's slot in the
    target's KV cache, and its number of committed tokens.
    """

    target: Target
    cache: Any
    locate_slot: Callable[[int], tuple[int, int] | None]


class LoadSettings(Struct, frozen=True):
    """The settings with which a worker loads its drafter."""

    device: str
    dtype: str
    slots: int
    max_context: int
    """The maximum length of a slot's context, in tokens."""
    threads: int | None = None
    favour_repetition: bool = True
    """Whether to favour tokens that repeat an earlier part of the text."""
    group: RankGroup | None = None
    """The worker's tensor-parallel ranks, or None for a single rank."""
    stop_below: float | None = None
    """An override of `DrafterSlots.stop_below`."""
    block_size: int | None = None
    """The number of drafts in a block, from the spec's `default_depth`, which is the default, to its `max_depth`."""
    work_ahead: bool = False
    """Whether the operator explicitly asked for drafting between rounds."""
    engine: str = AUTO
    engine_options: ModelEngineOptions = field(default_factory=ModelEngineOptions)
    """The engine options that have no field above."""
    shortlist: int | None = None
    """The number of leading token ids in every shortlist: 0 for all, None for the default."""
    kv_cache_tokens: int | None = None
    """The size of the KV pool that all slots share, in tokens, if the drafter's footprint `has_kv_pool`."""
    colocated_target: ColocatedTarget | None = None
    """The target, if the drafter runs in the target's process."""
    turns: tuple[str, ...] | None = None
    """The value of `RequiredTensors.turns` on a paired machine, which runs no chat template even if this is empty."""

    @property
    def options(self) -> ModelEngineOptions:
        """The options for a draft model's engine."""
        ranks = self.group.size if self.group else 1
        base_options = self.engine_options
        return replace(
            base_options, engine=self.engine, device=self.device, dtype=self.dtype, threads=self.threads, ranks=ranks
        )


class DrafterKind(Protocol):
    """A module that implements one kind of drafter, and is listed in `register.KINDS`.

    `METHOD` is its name in `--speculative-config`, or None if it is tried for every method. All its functions raise
    ModelConfigError for a drafter that cannot be used.
    """

    @property
    def METHOD(self) -> str | None: ...

    def claims(self, where: str) -> bool:
        """Return whether `where` names a drafter of this kind, without downloading weights."""

    def read(self, where: str, target: DecoderConfig | TargetSizes) -> DrafterSpec:
        """Describe the drafter, and check it against the target. Its weights may still be on the hub."""

    def load(self, location: Path, target: TargetOutline, loading: LoadSettings) -> Drafter:
        """Load the drafter on a worker's only rank, or on the leader of its ranks."""

    def sizes(self, location: Path) -> Shareable:
        """Return the dimensions of the network that a worker's ranks shard."""

    def follow(self, location: Path, target: TargetOutline, loading: LoadSettings) -> None:
        """Compute for the leader of `loading.group` until it stops."""
