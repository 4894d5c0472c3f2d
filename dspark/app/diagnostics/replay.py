"""Implements `dspark check --replay`, which tests that a worker computes a drafter as vLLM does.

The worker gets the inputs that vLLM's own drafter got in a recording, and their greedy drafts are compared. The inputs
are the tokens, the taps, and each round's anchor.

This needs no model files: `worker_check` has put the sizes and identities from the handshake into the report's `facts`.
The replay takes (*leases*) one of the worker's request slots.
"""

import secrets
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from typing import Any

import numpy as np

from dspark.app.diagnostics.worker_check import CheckError, WorkerCheckReport
from dspark.drafters.kind import wire_tap_layers
from dspark_proto import Compatibility, Dtype, HelloParameters, Lane, prefix_digest, spoken_versions
from dspark_proto.limits import IN_FLIGHT_MIN
from dspark_proto.transports import Security, open_client
from dspark_spark.drafting.draft_link import DraftLink
from dspark_spark.drafting.leases import DraftLease, DraftRequest
from dspark_spark.drafting.reply_reader import ReplyReader
from dspark_vllm.recording import RecordedRequest, RecordingHeader

MIN_AGREEMENT = 0.8
"""The share of drafts that must agree at each draft index (first draft of a round, second draft, ...).

Two correct drafters that round differently have agreed on 93 % of fifth drafts, and more often at lower indices.
"""
MIN_COMPARISONS = 20
"""The number of comparisons from which the agreement at a draft index is meaningful."""
TIMEOUT_S = 60
Drafts = tuple[list[int], list[int]]
"""The draft tokens of one round: vLLM's, and the worker's."""


def replay(
    header: RecordingHeader, requests: Sequence[RecordedRequest], report: WorkerCheckReport, security: Security
) -> None:
    """Replay the recorded requests on a worker that has passed the check. Add the agreement or problem to `report`."""
    facts: Mapping[str, Any] = report.facts
    try:
        _check_same_sizes(facts, header, requests)
        with closing(_open_link(report.address, facts, security)) as link:
            pairs = [
                pair
                for session, request in enumerate(requests, 1)
                for pair in _replay_request(link, facts, session, request)
            ]
    except CheckError as error:
        report.problem = str(error)
        return
    counts = agreement(pairs)
    for draft_number, (agreed, compared) in enumerate(counts, 1):
        report.facts[f"draft_{draft_number}"] = AgreementCounts(agreed=agreed, compared=compared)
    # The first draft is judged even if it has few comparisons.
    meaningful_counts = [counts[0], *((agreed, total) for agreed, total in counts[1:] if total >= MIN_COMPARISONS)]
    if any(agreed < MIN_AGREEMENT * compared for agreed, compared in meaningful_counts):
        report.problem = (
            f"fewer than {MIN_AGREEMENT:.0%} of its drafts at a position are vLLM's: start it with --no-copy, and "
            "see that both have the same release and block size; if so, dspark computes this drafter wrongly"
        )
    _, fewest_compared = counts[-1]
    if fewest_compared < MIN_COMPARISONS:
        report.warnings.append(f"a position with under {MIN_COMPARISONS} comparisons says little: record more rounds")


class AgreementCounts(dict[str, int]):
    """The counts `agreed` and `compared`, which print as a phrase and stay numbers in JSON."""

    def __str__(self) -> str:
        agreed = self["agreed"]
        compared = self["compared"]
        return f"{agreed} of {compared} agree ({agreed / compared:.0%})"


def agreement(pairs: Sequence[Drafts]) -> list[tuple[int, int]]:
    """Return how many drafts agree and how many were compared, for each draft index.

    A draft token depends on the earlier drafts of its round, so it is compared only if they all agree.
    """
    counts: list[tuple[int, int]] = []
    draft_index = 0
    while pairs := [pair for pair in pairs if min(map(len, pair)) > draft_index]:
        compared = len(pairs)
        pairs = [(vllm, worker) for vllm, worker in pairs if vllm[draft_index] == worker[draft_index]]
        counts.append((len(pairs), compared))
        draft_index += 1
    return counts


def _check_same_sizes(facts: Mapping[str, Any], header: RecordingHeader, requests: Sequence[RecordedRequest]) -> None:
    if (tuple(facts["tap_layers"]), facts["tap_width"]) != (wire_tap_layers(header.layers), header.width):
        raise CheckError(
            f"it reads layers {facts['tap_layers']} of width {facts['tap_width']}, and vLLM's drafter has read "
            f"{header.layers} of width {header.width}: give both the same model and drafter"
        )
    largest_token_id = max(max(*request.tokens, *(round_.anchor for round_ in request.rounds)) for request in requests)
    if largest_token_id >= facts["vocab_size"]:
        raise CheckError(
            f"it knows {facts['vocab_size']} tokens, and vLLM has had id {largest_token_id}: give both one model"
        )


def _open_link(address: str, facts: Mapping[str, Any], security: Security) -> DraftLink:
    """Return a link to the worker, whose handshake offers the sizes and model identities in `facts`."""
    compatibility = Compatibility(
        **{name: facts[name] for name in ("vocab_size", "draft_identity", "target_identity", "tap_width")},
        token_map_hash=bytes.fromhex(facts["token_map_hash"]),
        tokenizer_hash=bytes.fromhex(facts["tokenizer_hash"]),
        tap_layers=tuple(facts["tap_layers"]),
        tap_dtype=Dtype.BF16,
    )
    offer = HelloParameters(
        compatibility,
        secrets.randbits(64),
        max_slots=1,
        max_depth=facts["max_depth"],
        max_in_flight=IN_FLIGHT_MIN,
        step_deadline_ms=1000 * TIMEOUT_S,
        versions=spoken_versions(compatibility, drafter=False),
        authentication=security.authentication(address),
    )
    return DraftLink(address, offer, 1000 * TIMEOUT_S, connect=lambda: open_client(address, security))


def _replay_request(
    link: DraftLink, facts: Mapping[str, Any], session: int, recorded_request: RecordedRequest
) -> Iterator[Drafts]:
    """Yield both sides' drafts for each round, while the text continues as it did in vLLM. Raises CheckError."""
    taps = np.concatenate(recorded_request.taps)
    tokens = recorded_request.tokens
    lease = DraftLease(
        slot=0, session=session, seed=0, lane=Lane.GREEDY, support=1, temperature=0.0, taps=taps, tokens=tokens
    )
    reader = ReplyReader(link, facts["vocab_size"], audit_rate=0)
    link.lease(lease)
    for anchor_position, anchor, vllm_drafts in recorded_request.rounds:
        lease.digest = prefix_digest(tokens[lease.context_end : anchor_position], lease.digest)
        lease.context_end = anchor_position  # the number of tokens before the anchor
        deadline_s = time.monotonic() + TIMEOUT_S
        link.feed(lease)
        while refusal := link.refusal(lease, ()):
            if time.monotonic() > deadline_s:
                raise CheckError(f"it takes no round: {link.last_error or refusal}")
            time.sleep(0.005)
            link.pump()
        depth = min(len(vllm_drafts), facts["max_depth"])
        request = DraftRequest(
            lease,
            round=anchor_position,
            anchor_token=anchor,
            anchor_position=anchor_position,
            depth=depth,
            accepted_count=None,
            commit_token=anchor,
        )
        replies = link.collect(link.step([request]))
        proposal = reader.read({lease.slot: request}, replies, rows=False).proposals.get(lease.slot)
        if proposal is None:
            reason = link.last_error or ", ".join(link.counts.discards)
            raise CheckError(
                f"it gave no drafts at position {anchor_position} ({reason}): read its log, and see that it has a "
                "free slot and that its --max-context is longer"
            )
        yield vllm_drafts, proposal.tokens
        link.pump()
    link.release(lease)
