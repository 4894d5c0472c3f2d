"""Draws drafts and verifies them on a GPU, so that the host needs only three integers for each request and round.

A *row* is a token of the forward pass that has logits. A request has 1 + depth consecutive rows: its anchor, and then
its drafts. Rows and requests may be padded. A round goes as follows:

1. `describe` makes the requests' *records* (see `records`), which the caller uploads.
2. `draw_drafts` is called for each draft position, and keeps the draft distributions q on the device.
3. After the target's pass, and after `set_masks` if a request needs masks, `verify` writes the verdicts.
4. `add_generated` counts the committed tokens for the penalties, or `add_verified` if the host does not know them yet.

Invariants:

- `draw_drafts` and `verify` read nothing on the host, and branch on no request. A CUDA graph can capture them.
- A row's tickets depend only on its logits and its request, and never on the rest of the batch.
- From equal tickets and q, the verdicts are those of `verify` and `block_verification`, with the same random numbers.

Each operation exists as Triton kernels (`kernels.launches`), and as a `reference` that runs the CPU's sampler.
"""

from collections.abc import Sequence
from enum import Enum, auto
from typing import TYPE_CHECKING, Literal, Protocol

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dspark.sampling.grammar import GrammarError
from dspark.sampling.logit_edits import EditState
from dspark.sampling.logprobs import LOWEST, TokenLogprob
from dspark.sampling.on_device import edit_tables, sizes
from dspark.sampling.on_device.buffers import Tables, allocate
from dspark.sampling.on_device.records import RECORD_WORDS, Edits, Rule, Status, Word, add_edits, make_record
from dspark.sampling.on_device.reference import Reference, make_proposal_row
from dspark.sampling.processors import LogitsError, NothingLeftError, SamplingPolicy
from dspark.sampling.row import Int64s, ProposalRow, RowError, RowFault
from dspark_proto import Lane

if TYPE_CHECKING:
    from dspark.sampling.on_device.kernels.launches import Kernels

Integers = NDArray[np.integer]


class SamplerPath(Enum):
    """How much of a request's sampling the host must do."""

    DEVICE = auto()
    """The device does all of it."""
    MASKED = auto()
    """The host must see the drafts, and call `set_masks`: for a grammar, multi-token bad words or a token ban."""
    HOST = auto()
    """The host must fetch the logits and q, and verify: for DRY, XTC, top_n_sigma, a repetition window, or a
    `logit_bias` with hundreds of distinct values. The device still draws the drafts."""


class Operations(Protocol):
    """What the kernels and the reference implement. Each method is one call for torch's function modes."""

    def draw_drafts(
        self, logits: Tensor, draft_ids: Tensor | None, records: Tensor, index: int, forced_tokens: Tensor | None
    ) -> Tensor: ...

    def verify(
        self, logits: Tensor, row_tokens: Tensor, row_requests: Tensor, records: Tensor, *, out: Tensor
    ) -> None: ...

    def compute_logprobs(self, logits: Tensor, queries: Tensor) -> Tensor:
        """Return float64 [queries, 2 + 2 * width]: the token's logprob and rank, and then pairs of id and logprob.

        A query has 4 + width words: the row, the token, the number of likeliest tokens to report, the number of named
        tokens to report, and their ids. One of the two numbers is 0. A rank of 0 marks a row that is not finite.
        """


class DeviceSampler:
    """The sampling state of all slots on one device. Not thread-safe.

    `max_depth` is the most drafts that `draw_drafts` draws in a round, and 0 without a drafter. One-hot drafts may be
    up to `sizes.MAX_DEPTH` deep in any case. `method` is the rule of the ratio mode.
    """

    def __init__(
        self,
        slots: int,
        vocab_size: int,
        max_rows: int,
        max_depth: int,
        device: torch.device | str,
        *,
        method: Literal["standard", "block"],
        uses_kernels: bool,
    ) -> None:
        if vocab_size > sizes.MAX_VOCAB_SIZE or max_depth > sizes.MAX_DEPTH:
            raise ValueError(
                f"the GPU's sampler takes at most {sizes.MAX_VOCAB_SIZE} token ids and {sizes.MAX_DEPTH} drafts, "
                f"not {vocab_size} and {max_depth}"
            )
        self._device = torch.device(device)
        self._vocab_size = vocab_size
        self._max_rows = max_rows
        self._ratio_rule = Rule.BLOCK if method == "block" else Rule.STANDARD
        self._slot_records = np.zeros((slots, RECORD_WORDS), np.int64)
        self._tables = Tables(**allocate(sizes.lay_out_tables(slots, vocab_size, max_rows, max_depth), self._device))
        self._one_count = torch.full((1,), 1 << edit_tables.COUNT_SHIFT, dtype=torch.int32, device=self._device)
        self._requests: dict[int, tuple[SamplingPolicy, EditState | None]] = {}
        self._kernels: Kernels | None = None
        self.operations: Operations
        if uses_kernels:
            from dspark.sampling.on_device.kernels import launches

            self.operations = self._kernels = launches.Kernels(self._tables, self._device)
        else:
            self.operations = Reference(self._tables, self._requests)

    @property
    def verdicts(self) -> Tensor:
        """The results of `verify`, int32 [slots, 3]: accepted drafts, the token after them, and a `Status`.

        They are in the order of the records. Those of padding and of `HOST` requests are not written.
        """
        return self._tables.verdicts

    def set_request(
        self, slot: int, policy: SamplingPolicy, lane: int, seed: int, draft_temperature: float, edits: EditState | None
    ) -> SamplerPath:
        """Give a slot to a request that starts or resumes. `edits` is the state after its committed tokens.

        Only a request with edits uploads anything, and none waits for the device.
        """
        path = _choose_path(policy, edits)
        is_ratio = policy.temperature > 0 and lane == Lane.RATIO
        if path is SamplerPath.HOST:
            rule = Rule.NONE
        elif policy.temperature == 0:
            rule = Rule.GREEDY
        else:
            rule = self._ratio_rule if is_ratio else Rule.MATCH
        record = make_record(rule, seed, policy, draft_temperature if is_ratio else 0, self._vocab_size)
        if edits is not None and path is not SamplerPath.HOST:
            add_edits(record, edits.plan.edits, is_masked=path is SamplerPath.MASKED)
            token_states, bias_values = edit_tables.make_token_states(edits, self._vocab_size)
            self._tables.token_states[slot].copy_(self._pin(token_states), non_blocking=True)
            self._tables.bias_values[slot].copy_(self._pin(bias_values), non_blocking=True)
        self._slot_records[slot] = record
        self._requests[slot] = policy, edits
        return path

    def add_generated(self, slots: Sequence[int], tokens: Sequence[int]) -> None:
        """Count committed tokens for the penalties. `slots` has each token's slot, which need not have any."""
        slot_array = np.array(slots, np.int64)
        has_penalties = self._slot_records[slot_array, Word.EDITS] & Edits.PENALTIES.value != 0
        offsets = (slot_array * self._vocab_size + np.array(tokens, np.int64))[has_penalties]
        if offsets.size:
            self._tables.token_states.view(-1).index_add_(
                0, self._upload(offsets), self._one_count.expand(offsets.size)
            )

    def add_verified(self, row_tokens: Tensor, row_requests: Tensor, records: Tensor) -> None:
        """Count for the penalties what the last `verify` of these arguments has yielded. A graph can capture this."""
        row_records = records[row_requests]
        accepted, token, status = self.verdicts[row_requests].long().unbind(1)
        indices = torch.arange(len(row_tokens), device=self._device) - row_records[:, Word.FIRST_ROW]
        has_penalties = row_records[:, Word.EDITS] & Edits.PENALTIES.value != 0
        is_counted = (row_requests >= 0) & has_penalties & (status == Status.OK.value) & (indices <= accepted)
        # The anchor is counted already, so its row stands for the sampled token.
        tokens = row_tokens.where(indices > 0, token).where(is_counted, 0)
        offsets = row_records[:, Word.SLOT] * self._vocab_size + tokens
        self._tables.token_states.view(-1).index_add_(0, offsets, self._one_count.where(is_counted, 0))

    def describe(
        self,
        slots: Integers,
        rounds: Integers,
        anchor_positions: Integers,
        depths: Integers,
        first_rows: Integers,
        generated_counts: Integers,
        is_one_hot: NDArray[np.bool_],
        padded_count: int,
    ) -> Int64s:
        """Return the records [padded_count, RECORD_WORDS] of a round. Each array has one entry for each request.

        `is_one_hot` marks drafts that were not drawn, such as those of prompt lookup or of a grammar.
        """
        records = np.zeros((padded_count, RECORD_WORDS), np.int64)
        used = records[: len(slots)]
        used[:] = self._slot_records[slots]
        used[:, Word.SLOT] = slots
        used[:, Word.ROUND] = rounds
        used[:, Word.ANCHOR_POSITION] = anchor_positions
        used[:, Word.DEPTH] = depths
        used[:, Word.FIRST_ROW] = first_rows
        used[:, Word.GENERATED_COUNT] = generated_counts
        used[:, Word.IS_ONE_HOT] = is_one_hot
        return records

    def draw_drafts(
        self, logits: Tensor, draft_ids: Tensor | None, records: Tensor, index: int, forced_tokens: Tensor | None = None
    ) -> Tensor:
        """Draw draft number `index` of each request, and return the target's ids, int64 [requests].

        `logits` is fp32 or bf16 [requests, draft vocabulary], and `draft_ids` has the columns' distinct target ids.
        The columns form `sizes.SUPPORT_SIZE` interleaved groups, and q is the softmax over the largest logit of each.
        That needs no ranking, and any q keeps the output exact. Only the ratio mode draws; the others take the argmax.

        A forced token that is not negative is taken with q = 1. NaN counts as -inf, and never fails a request. Beyond a
        record's depth, and for padding, the result is token 0.
        """
        return self.operations.draw_drafts(logits, draft_ids, records, index, forced_tokens)

    def set_masks(self, requests: Sequence[tuple[int, EditState, Sequence[int]]]) -> dict[int, GrammarError]:
        """Upload the masks of the `MASKED` requests, each given as its first row, its committed state and its drafts.

        Return, by first row, the errors of grammars that fail before any draft. Their verdicts will be `NOTHING_LEFT`.
        """
        banned_bits = self._tables.banned_bits
        row_count = sum(1 + len(drafts) for _, _, drafts in requests)
        numbered_masks = np.empty((row_count, 1 + banned_bits.shape[1]), np.int64)
        errors = {}
        start = 0
        for first_row, state, drafts in requests:
            end = start + 1 + len(drafts)
            numbered_masks[start:end, 0] = range(first_row, first_row + 1 + len(drafts))
            error = edit_tables.write_masks(numbered_masks[start:end, 1:], state, drafts)
            if error is not None:
                errors[first_row] = error
            start = end
        uploaded = self._upload(numbered_masks)
        banned_bits.index_copy_(0, uploaded[:, 0], uploaded[:, 1:])
        return errors

    def verify(self, logits: Tensor, row_tokens: Tensor, row_requests: Tensor, records: Tensor) -> None:
        """Verify the drafts of all requests, sample the token after them, and write `verdicts`.

        `logits` is fp32 [rows, vocabulary], and stays as it is. `row_tokens` has each row's input token, and
        `row_requests` the index of its record, or -1 for padding. Both are int64 [rows].
        """
        if logits.shape[0] > self._max_rows or logits.shape[1] != self._vocab_size or logits.dtype != torch.float32:
            raise ValueError(
                f"logits must be float32 [at most {self._max_rows}, {self._vocab_size}], "
                f"not {logits.dtype} {list(logits.shape)}"
            )
        self.operations.verify(logits, row_tokens, row_requests, records, out=self.verdicts)

    def make_error(self, slot: int, status: int, generated_count: int) -> Exception:
        """Return the exception that the CPU's sampler raises where a verdict has this `status`, which is not `OK`."""
        if status == Status.DRAFT_WITHOUT_COUNT:
            return RowError(RowFault.ZERO_AT_TOKEN, "a draft has no count in its row")
        if status == Status.NOTHING_LEFT:
            return NothingLeftError(
                f"after {generated_count} generated tokens, allowed_token_ids, bad_words, min_tokens, the grammar and "
                "the model's suppress_tokens together ban all tokens; lift one of them"
            )
        policy, edits = self._requests[slot]
        if policy.temperature == 0 and edits is None:
            return LogitsError("the target's logits are not finite")
        if status == Status.ALL_MINUS_INFINITY:
            return LogitsError("every target logit is -inf: the processors removed all tokens")
        return LogitsError("target logits hold NaN or +inf: the forward pass failed, or a penalty went beyond FP32")

    def write_proposal_rows(self, slots: Tensor, indices: Tensor, ids: Tensor, counts: Tensor) -> None:
        """Store q of drafts that were drawn elsewhere, each given by its slot and its index in the chain.

        `ids` and `counts` are int32 [drafts, entries], with the same width in every call. A count may be zero. Do not
        use this beside `draw_drafts`, whose further entries would stay.
        """
        self._tables.proposal_ids[slots, indices, : ids.shape[1]] = ids
        self._tables.proposal_counts[slots, indices, : ids.shape[1]] = counts

    def read_proposal_rows(self, slot: int, depth: int) -> list[ProposalRow]:
        """Return q of a slot's first `depth` drafts. This waits for the device."""
        tables = self._tables
        ids, counts = (
            torch.stack([tables.proposal_ids[slot, :depth], tables.proposal_counts[slot, :depth]]).cpu().numpy()
        )
        return list(map(make_proposal_row, ids, counts, strict=True))

    def read_logprobs(
        self,
        logits: Tensor,
        rows: Sequence[int],
        tokens: Sequence[int],
        top_counts: Sequence[int],
        named_ids: Sequence[Sequence[int]],
    ) -> list[TokenLogprob | None]:
        """Return what `LogprobReader.read` does for each of `rows`, or None if it is not finite. This waits once.

        `logits` is fp32 [any number of rows, vocabulary]. A result depends only on the bits of its row.
        """
        if not rows:
            return []
        distinct_ids = [sorted(set(ids)) for ids in named_ids]
        counts = [len(ids) or min(top, self._vocab_size) for ids, top in zip(distinct_ids, top_counts, strict=True)]
        queries = np.zeros((len(rows), 4 + max(counts)), np.int64)
        for query, row, token, ids, count in zip(queries, rows, tokens, distinct_ids, counts, strict=True):
            query[: 4 + len(ids)] = row, token, count - len(ids), len(ids), *ids
        results = self.operations.compute_logprobs(logits, self._upload(queries)).cpu().tolist()
        return list(map(_make_token_logprob, results, tokens, counts, strict=True))

    def processes_logits(self, path: SamplerPath) -> bool:
        """Return whether the kernels have made the distributions of a request that took this path in the last round."""
        return self._kernels is not None and path is not SamplerPath.HOST

    def process_logits(self, logits: Tensor, rows: Sequence[int], slots: Sequence[int]) -> Tensor:
        """Return a tensor whose `rows` have the logits that the last `verify` sampled from. Call this at most once.

        `slots` has each row's slot, whose path must satisfy `processes_logits`. The tokens that survive truncation are
        the kernels' own, which may differ from the CPU's at the edge of top-p. The next `verify` overwrites the tensor.
        """
        assert self._kernels is not None
        is_truncated = [self._requests[slot][0].truncates for slot in slots]
        described_rows = np.column_stack([rows, is_truncated]).astype(np.int64)
        return self._kernels.process_logits(logits, self._upload(described_rows))

    def warm_up(self) -> None:
        """Compile every kernel, so that no later call does, whatever its sizes are. No request's state changes."""
        if self._kernels is None:
            return
        logits = torch.zeros((1, self._vocab_size), dtype=torch.float32, device=self._device)
        padding = torch.zeros((1, RECORD_WORDS), dtype=torch.int64, device=self._device)
        no_requests = torch.full((1,), -1, dtype=torch.int64, device=self._device)
        for dtype in torch.float32, torch.bfloat16:
            self.draw_drafts(logits.to(dtype), None, padding, 0)
        self.verify(logits, no_requests, no_requests, padding)
        self._kernels.process_logits(logits, torch.zeros((1, 2), dtype=torch.int64, device=self._device))
        self.read_logprobs(logits, [0], [0], [0], [()])

    def _pin(self, array: NDArray[np.number]) -> Tensor:
        """Return a pinned copy. Torch's allocator does not reuse it until an upload from it has ended."""
        tensor = torch.from_numpy(array)
        return tensor.pin_memory() if self._device.type == "cuda" else tensor

    def _upload(self, array: Int64s) -> Tensor:
        return self._pin(array).to(self._device, non_blocking=True)


def _choose_path(policy: SamplingPolicy, edits: EditState | None) -> SamplerPath:
    if policy.temperature > 0 and (policy.uses_xtc or policy.top_n_sigma > 0):
        return SamplerPath.HOST
    if edits is None:
        return SamplerPath.DEVICE
    if edit_tables.needs_host(edits):
        return SamplerPath.HOST
    return SamplerPath.MASKED if edit_tables.needs_masks(edits) else SamplerPath.DEVICE


def _make_token_logprob(result: list[float], token: int, reported_count: int) -> TokenLogprob | None:
    logprob, rank, *pairs = result[: 2 + 2 * reported_count]
    if rank == 0:
        return None
    likeliest_first = sorted(zip(pairs[::2], pairs[1::2], strict=True), key=lambda pair: -pair[1])
    top = tuple((int(token_id), max(LOWEST, value)) for token_id, value in likeliest_first)
    return TokenLogprob(token, max(LOWEST, logprob), int(rank), top)
