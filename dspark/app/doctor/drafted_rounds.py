"""Drives a loaded drafter through rounds of made-up requests, with a worker's real sampler but without a network.

The same seed gives the same inputs on every device, whatever is drafted, so `dspark doctor` can compare two devices.
The inputs are tokens, *taps* (random stand-ins for the target's hidden states), and the `Keys` that seed the sampling.
A `DraftPolicy` has a temperature, the number of entries in a draft distribution (0 for all), and an acceptance mode.
"""

from collections.abc import Callable, Sequence

import numpy as np

from dspark.drafters.kind import DraftChain, Drafter, DrafterSpec, DraftPolicy, LoadSettings
from dspark.sampling.philox import Keys
from dspark.sampling.row import MASS
from dspark_proto import CONFIDENCE_MAX, Lane
from dspark_workers.chain import ProposalBuilder, WorkerProposal
from dspark_workers.samplers import sampler_for
from dspark_workers.server import MAX_SUPPORT
from dspark_workers.slots import DraftSlots

GREEDY = DraftPolicy(0, 1, Lane.GREEDY)
SPARSE = DraftPolicy(0.8, 64, Lane.RATIO)
POLICIES = (
    GREEDY,
    SPARSE,
    DraftPolicy(1, 1, Lane.MATCH),
    DraftPolicy(0.3, 7, Lane.RATIO),
    DraftPolicy(1, 0, Lane.RATIO),
)
"""One policy for each acceptance mode (`Lane`) and form of draft distribution. `SPARSE` keeps the top 64 tokens."""


class DraftedRounds:
    """Drives a drafter through made-up rounds. The texts consist of only a few `tokens`, so that they repeat."""

    def __init__(
        self, drafter: Drafter, spec: DrafterSpec, loading: LoadSettings, tokens: Sequence[int] = (3, 4, 5)
    ) -> None:
        self.drafter = drafter
        self._tap_width = spec.tap_width
        self._tokens = tokens
        self.sampler = sampler_for(drafter, spec.vocab_size, MAX_SUPPORT)
        self.slots = DraftSlots(drafter, loading.slots, loading.max_context)
        self._random = np.random.default_rng(0)
        self._anchors: dict[int, int] = {}

    def open(self, slot: int, prompt: int) -> None:
        """Open a request with a prompt of `prompt` made-up tokens, and let the drafter prefill it."""
        self.slots.open(slot)
        self._anchors[slot] = self._tokens[0]
        self.commit(slot, prompt)
        while self.drafter.catch_up():  # each call prefills a chunk
            pass

    def commit(self, slot: int, count: int) -> None:
        """Add `count` tokens to a request's context, beginning with its anchor, and choose the next anchor."""
        self.prepare_commit(slot, count)()

    def prepare_commit(self, slot: int, count: int) -> Callable[[], None]:
        """Make up the inputs of a `commit`, which takes longer than a GPU's round. The result carries it out."""
        first_position = self.slots.context_end(slot)
        tokens = self._random.choice(self._tokens, count).tolist()
        # The upper half of a float32 is its bf16.
        taps = self._random.standard_normal((count, self._tap_width), np.float32).view(np.uint16)[:, 1::2]
        taps = np.ascontiguousarray(taps)

        def commit() -> None:
            self.slots.extend(slot, first_position, taps)
            self.slots.add_tokens(slot, first_position, [self._anchors[slot], *tokens[:-1]])
            self._anchors[slot] = tokens[-1]

        return commit

    def draft(self, requests: Sequence[tuple[int, int, DraftPolicy]]) -> list[ProposalBuilder]:
        """Draft one round for these requests, each of which is a slot, a depth and a policy."""
        builders = []
        for slot, depth, policy in requests:
            context_end = self.slots.context_end(slot)
            chain = DraftChain(slot, depth, policy, [self._anchors[slot]])
            builders.append(ProposalBuilder(chain, context_end, Keys(slot, 0, context_end)))
        self.sampler.sample(builders)
        return builders

    def draft_random_batches(self, depth: int, rounds: int) -> list[WorkerProposal]:
        """Draft batches of random size, with every policy and depths up to `depth`. Raises a failed draft's error."""
        random = self._random
        proposals = []
        slot_count = self.slots.slots
        for slot in range(slot_count):
            self.open(slot, int(random.integers(1, self.slots.length - rounds * (depth + 1))))
        for _ in range(rounds):
            batch = random.permutation(slot_count)[: random.integers(1, slot_count + 1)].tolist()
            for slot in batch:
                self.commit(slot, int(random.integers(1, depth + 2)))
            requests = [(slot, depth - slot % 2, POLICIES[slot % len(POLICIES)]) for slot in batch]
            for builder in self.draft(requests):
                if builder.error is not None:
                    raise builder.error
                proposals.append(builder.proposal)
        return proposals


def distance(first: WorkerProposal, second: WorkerProposal) -> float:
    """Return the largest total variation distance or difference of confidences, or 1 if the tokens differ."""
    if first.tokens != second.tokens:
        return 1.0
    distances = [abs(a - b) / CONFIDENCE_MAX for a, b in zip(first.confidences, second.confidences, strict=True)]
    for a, b in zip(first.rows, second.rows, strict=True):
        differences = np.bincount(np.concatenate([a.ids, b.ids]), np.concatenate([a.counts, -b.counts]))
        distances.append(float(np.abs(differences).sum()) / (2 * MASS))
    return max(distances)
