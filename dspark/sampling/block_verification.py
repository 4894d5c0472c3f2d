"""Block verification: rejection sampling that judges a request's drafts together, and so accepts more of them.

``verify.verify_ratio`` rejects a draft for its own ratio p/q, where p is the target's distribution and q the drafter's.
This rule weighs whole prefixes instead: a draft that q overrates is offset by an earlier draft that q underrates. The
committed tokens follow the same distribution.

Probabilities are integers (see ``tickets``). The *tickets* of p sum to N = 2^60, the *counts* of q sum to M = 2^24, and
K = N / M.

The rule:

- Each prefix of i drafts has a *weight*: w_0 = N, and w_(i+1) = min(N, floor(w_i a / (K c))), where a and c are the
  tickets and the counts of the next draft. w_i / N will be the probability that at least these i drafts are accepted.
- The *continuation mass* A_i is the sum of K c_v w_(i+1)(v) over row i's support, and R_i = w_i N - A_i.
- The whole proposal is accepted with probability w_depth / N. Otherwise shorter prefixes are tried, from the longest
  down and each with a new random number. Prefix i is accepted with probability R_i / (R_i + N^2 - w_i N), and the empty
  prefix always is.
- The token v after the accepted prefix is drawn with the mass w_i a_v - K c_v w_(i+1)(v), over the whole vocabulary.

Why it is exact, despite the floor: let P_i be the probability that at least i drafts are accepted, given the first i.
By induction from the longest prefix, P_i = A_i/N^2 + (1 - A_i/N^2) R_i / (R_i + N^2 - w_i N) = w_i / N. So a prefix x
is drafted and accepted with probability q(x) w_i / N. It is followed by v as a draft with q(x) K c_v w_(i+1)(v) / N^2,
and by v as the correction with q(x) (w_i a_v - K c_v w_(i+1)(v)) / N^2. The sum is q(x) w_i / N times a_v / N, and
a_v / N is p(v). The proof needs only K c w_(i+1) <= w_i a, which the floor preserves.

Invariants:

- There is no float, and no integer above 2^120.
- Each round has fresh random numbers. A later draft affects whether an earlier draft is accepted, so numbers that an
  earlier round has used would cause a bias.
- A single draft is verified as in ``verify.verify_ratio``, to within the floor's 2^-60.
- The rule needs every row of the proposal before it decides, whereas ``verify_ratio`` stops at the first rejection.

Source: Sun et al., "Block verification accelerates speculative decoding" (2403.10444); the integer form and the proof
for it are ours.
"""

from bisect import bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import accumulate

import numpy as np

from dspark.native import kernels
from dspark.sampling.philox import Domain
from dspark.sampling.row import Int64s, ProposalRow, RowError, RowFault
from dspark.sampling.tickets import STANDARD, ResidualIdentityError, TicketError, TicketGrid, first_above, pick
from dspark.sampling.verify import Draws, LastTokenKind, RoundVerdict


@dataclass(frozen=True)
class VerificationBranch:
    """A prefix of drafts, with its `weight` and the distributions after it: p as `tickets`, and q as `row`."""

    weight: int
    tickets: Int64s
    row: ProposalRow
    grid: TicketGrid

    def extended(self, token: int) -> int:
        """Return the weight of the prefix with a drafted token after it. Raises RowError ``zero_at_token``."""
        count = self.row.count(token)
        if count == 0:
            raise RowError(RowFault.ZERO_AT_TOKEN, f"token {token} has no count in its row")
        return self._extended_weight(int(self.tickets[token]), count)

    def keeps(self, u64: int) -> bool:
        """Return whether the random number ``u64`` accepts this prefix, given that no longer prefix was accepted."""
        ticket_total = self.grid.total
        squared_total = self.grid.total**2
        draw_range = self.grid.coin
        if u64 * ticket_total >= self.weight * draw_range:
            return False  # the probability is at most w / N, so the continuation mass is not needed
        residual_mass = self.weight * ticket_total - self._continuation_mass
        return u64 * (squared_total - self._continuation_mass) < residual_mass * draw_range

    def correction(self, u64: int) -> int:
        """Draw the token after this prefix. Raises ResidualIdentityError if p or q has a wrong total."""
        if self._ticket_sum != self.grid.total or kernels.total(self.row.counts) != self.grid.mass:
            raise ResidualIdentityError(f"p holds {self._ticket_sum} tickets and q {self.row.counts.sum()} counts")
        mass = self.weight * self.grid.total - self._continuation_mass
        if mass <= 0:
            raise TicketError("nothing to pick from: every draft after this prefix is kept")
        return self._token_at(u64 * mass // self.grid.coin)

    @property
    def _ticket_sum(self) -> int:
        return kernels.total(self.tickets)

    def _token_at(self, mass_offset: int) -> int:
        """Return the first token at which the cumulative mass of the correction exceeds ``mass_offset``."""
        if (shares := self._native_shares) is not None:
            token = kernels.block_token(self.tickets, self.row.ids, self.weight, shares, mass_offset)
            if token is not None:
                return token
        # Outside the support, a mass is w a. So a cumulative mass is w times the cumulative tickets, minus the shares
        # of the supported ids below.
        run_starts = self.row.ids[self.row.ids < self.tickets.size - 1] + 1
        cumulative = np.add.reduceat(self.tickets, np.concatenate(([0], run_starts))).cumsum()
        cumulative_shares = [0, *accumulate(self._shares)]
        entries = range(len(self.row))
        entries_below = bisect_right(
            entries, mass_offset, key=lambda i: self.weight * int(cumulative[i]) - cumulative_shares[i + 1]
        )
        return first_above(self.tickets, (mass_offset + cumulative_shares[entries_below]) // self.weight)

    def _extended_weight(self, ticket: int, count: int) -> int:
        return min(self.grid.total, self.weight * ticket // (self.grid.scale * count))

    @cached_property
    def _shares(self) -> list[int]:
        """The term K c_v w_(i+1)(v) of each token v in the support, which is its share of the continuation mass."""
        scale = self.grid.scale
        pairs = zip(self.tickets[self.row.ids].tolist(), self.row.counts.tolist(), strict=True)
        return [scale * count * self._extended_weight(ticket, count) for ticket, count in pairs]

    @cached_property
    def _continuation_mass(self) -> int:
        """The continuation mass A of the module's docstring."""
        if self._native_shares is not None:
            low, high = self._native_shares[-1].tolist()
            return int(low | high << 64)
        return sum(self._shares)

    @cached_property
    def _native_shares(self) -> kernels.Uint64s | None:
        """The shares and their sum from the C kernel, as pairs of 64-bit words, or None if it declines."""
        if self.grid != STANDARD:
            return None
        return kernels.block_shares(self.tickets, self.row.ids, self.row.counts, self.weight)


def verify_block(
    tickets_at: Callable[[int], Int64s],
    rows: Sequence[ProposalRow],
    tokens: Sequence[int],
    anchor_position: int,
    keys: Draws,
    grid: TicketGrid = STANDARD,
) -> RoundVerdict:
    """Verify a proposal as a whole. The arguments and the result are those of ``verify.verify_ratio``.

    Raises:
        RowError: ``zero_at_token`` when a drafted token has no count.
        ResidualIdentityError: p or q has a wrong total.
    """
    if len(rows) != len(tokens):
        raise ValueError(f"{len(rows)} rows for {len(tokens)} drafted tokens; each token needs its own row")
    depth = len(rows)
    branches = []
    weight = grid.total
    for index, (row, token) in enumerate(zip(rows, tokens, strict=True)):
        branches.append(VerificationBranch(weight, tickets_at(index), row, grid))
        weight = branches[-1].extended(token)
        if weight == 0:
            break  # nothing longer can be kept, so the rows after it need not be made
    else:
        if _keeps_whole_proposal(weight, anchor_position + depth, keys, grid, depth):
            u64 = keys.draw64(Domain.BONUS, anchor_position + 1 + depth)
            return RoundVerdict(depth, pick(tickets_at(depth), u64, grid), LastTokenKind.BONUS)
    kept_length = _longest_kept_prefix(branches, anchor_position, keys)
    u64 = keys.draw64(Domain.CORRECTION, anchor_position + 1 + kept_length)
    return RoundVerdict(kept_length, branches[kept_length].correction(u64), LastTokenKind.CORRECTION)


def _keeps_whole_proposal(weight: int, last_position: int, keys: Draws, grid: TicketGrid, depth: int) -> bool:
    """Return whether the whole proposal is kept, which has probability w / N. An empty proposal always is."""
    return depth == 0 or keys.draw64(Domain.ACCEPTANCE, last_position) * grid.total < weight * grid.coin


def _longest_kept_prefix(branches: Sequence[VerificationBranch], anchor_position: int, keys: Draws) -> int:
    """Return the length of the longest proper prefix that is kept. Prefix i uses draft i's random number."""
    for prefix_length in range(len(branches) - 1, 0, -1):
        if branches[prefix_length].keeps(keys.draw64(Domain.ACCEPTANCE, anchor_position + prefix_length)):
            return prefix_length
    return 0
