"""Runs dspark's real verifier-side client, `DraftLink`, under the conformance harness, without a model.

`MockEngineRequests` stands in for the engine. It keeps a few requests running: each leases a slot on the drafter, asks
for drafts, validates them with the engine's own check, and commits. Without drafts, a request advances by one token.

`DraftLink` blocks while it waits for drafts, but the harness uses a virtual clock. So `LinkMachine` runs it in a
thread, and takes back control whenever it would block. The verifier's audit of the drafter's random draws is left out,
since the harness does not imitate a drafter's RNG.
"""

import threading
from collections import deque
from collections.abc import Callable, Sequence
from copy import replace
from dataclasses import dataclass

import numpy as np

from dspark.sampling.row import RowError
from dspark_proto import EMPTY_DIGEST, HelloParameters, Lane, ProposalReady, prefix_digest, spoken_versions
from dspark_proto.buffers import Buffer
from dspark_proto.conformance import Facts, InProcess, Peer, Role
from dspark_proto.conformance.facts import VERIFIER_EPOCH
from dspark_proto.conformance.selftest import REFERENCE_VARIANTS
from dspark_proto.placement import Place
from dspark_proto.transports import ClientTransport
from dspark_spark.drafting.draft_link import DraftLink
from dspark_spark.drafting.leases import DraftLease, DraftRequest
from dspark_spark.drafting.proposals import read_proposal

DEADLINE_MS = 2000
"""The deadline of a round. The drafter may offer less."""

HARNESS_TIMEOUT_MS = 15_000
"""How long the harness waits for the link.

The link backs off for up to 5 s after a slot has failed, and as long again while the worker reads the context.
"""

CONCURRENT_REQUESTS = 2
ROUNDS_PER_REQUEST = 12
PROMPT_TOKENS = 6
MAX_TEXT_TOKENS = 256
TARGET_ONLY_STEPS = 8
"""A request for which the worker has no capacity ends after this many steps."""

REQUEST_KINDS = ((Lane.RATIO, 0, 1.0), (Lane.RATIO, 32, 1.0), (Lane.GREEDY, 1, 0.0))
"""The kinds of request, as (acceptance rule, top-k of the draft distribution or 0 for all tokens, temperature).

If the worker has no capacity for a request, the next request in its slot tries the next kind.
"""


def parameters(facts: Facts) -> HelloParameters:
    """Return the link's handshake parameters, with every optional feature turned on."""
    return facts.parameters(
        VERIFIER_EPOCH,
        step_deadline_ms=DEADLINE_MS,
        dense_rows=True,
        bare_tokens=True,
        versions=spoken_versions(facts.compatibility, drafter=False, allow_v1=True),
        authentication=facts.authentication,
    )


@dataclass(slots=True)
class _Request:
    """A mock request."""

    lease: DraftLease  # its slot on the drafter
    tokens: list[int]  # ends with the anchor, which is the last committed token
    kind_index: int  # into `REQUEST_KINDS`
    round: int = 0
    accepted: int | None = None  # the accepted drafts of the last round
    steps_without_slot: int = 0

    def extend_digest(self) -> None:
        """Extend the lease's running hash of the text over all tokens before the anchor."""
        lease = self.lease
        end = len(self.tokens) - 1
        lease.digest = prefix_digest(self.tokens[lease.context_end : end], lease.digest)
        lease.context_end = end


class MockEngineRequests:
    """A mock of the engine that keeps a few requests running over the real draft link."""

    def __init__(self, offer: HelloParameters, client: ClientTransport, now_ns: Callable[[], int]) -> None:
        self.link = DraftLink("conformance", offer, DEADLINE_MS, client, now_ns)
        self._vocab = offer.compatibility.vocab_size
        width = len(offer.compatibility.tap_layers) * offer.compatibility.tap_width
        self._taps = np.full((MAX_TEXT_TOKENS, width), 0x3F80, np.uint16)  # 1.0 in bf16
        self._session_count = 0
        self._running = [self._start_request(slot, kind_index=0) for slot in range(CONCURRENT_REQUESTS)]

    def step(self) -> bool:
        """Run one round. Return False if no request could ask for drafts."""
        self.link.pump()
        for index, request in enumerate(self._running):
            if request.round >= ROUNDS_PER_REQUEST or request.steps_without_slot >= TARGET_ONLY_STEPS:
                self.link.release(request.lease)
                kind_index = (request.kind_index + 1) % len(REQUEST_KINDS) if request.steps_without_slot else 0
                self._running[index] = self._start_request(request.lease.slot, kind_index)
        ready_requests = self._select_ready_requests()
        if not ready_requests:
            return False
        round_ = self.link.step([self._make_draft_request(request) for request in ready_requests])
        proposals = self.link.collect(round_)
        for request in ready_requests:
            self._commit(request, proposals.get(request.lease.slot))
        return True

    def held(self) -> dict[str, int]:
        """Count the leaked reply buffers: the staging blocks that are taken, but belong to no round in flight."""
        staging = self.link._connection.staging
        taken = 0 if staging is None else sum(lease.state.value != "free" for lease in staging.leases)
        return {"blocks": taken - len(self.link._rounds.awaited)}

    def _start_request(self, slot: int, kind_index: int) -> _Request:
        self._session_count += 1
        tokens = [(self._session_count * 11 + position) % 97 for position in range(PROMPT_TOKENS)]  # arbitrary ids
        lane, support, temperature = REQUEST_KINDS[kind_index]
        lease = DraftLease(
            slot=slot,
            session=self._session_count,
            seed=-self._session_count,
            lane=lane,
            support=support,
            temperature=temperature,
            taps=self._taps,
            tokens=tokens,
            digest=EMPTY_DIGEST,
        )
        request = _Request(lease, tokens, kind_index)
        self.link.lease(lease)
        request.extend_digest()
        self.link.feed(lease)
        return request

    def _select_ready_requests(self) -> list[_Request]:
        """Return the requests that may ask for drafts now. The others would run without speculation."""
        ready_requests: list[_Request] = []
        for request in self._running:
            refused = self.link.refusal(request.lease, [ready.lease for ready in ready_requests])
            lacks_slot = self.link.up and not request.lease.open
            request.steps_without_slot = request.steps_without_slot + 1 if lacks_slot else 0
            if not refused:
                ready_requests.append(request)
        return ready_requests

    def _make_draft_request(self, request: _Request) -> DraftRequest:
        request.round += 1
        accepted = request.accepted
        request.accepted = None
        return DraftRequest(
            lease=request.lease,
            round=request.round,
            anchor_token=request.tokens[-1],
            anchor_position=len(request.tokens) - 1,
            depth=self.link.depth_limit(request.lease),
            accepted_count=accepted,
            commit_token=request.tokens[-1],
        )

    def _commit(self, request: _Request, event: ProposalReady | None) -> None:
        """Accept a varying number of drafts, and append a token of the target."""
        if event is not None:
            try:
                drafted = read_proposal(event, self._vocab).tokens
                request.accepted = event.round % (event.depth + 1)
                request.tokens += drafted[: request.accepted]
            except RowError as error:
                self.link.invalid(request.lease, str(error))
            finally:
                event.lease.release()
        request.tokens.append((request.lease.session + 7 * len(request.tokens)) % 97)
        request.extend_digest()


class _Stopped(BaseException):
    """Ends the thread of a `LinkMachine`."""


class LinkMachine:
    """Adapts `DraftLink` to the harness's `PeerMachine` interface, and acts as the link's transport.

    The link's thread runs only while `receive` or `expire` waits for it, until it would block in `poll` or has nothing
    to do. So a case is as repeatable as it would be without threads.
    """

    place: Place | None = None

    def __init__(self, facts: Facts) -> None:
        self._offer = parameters(facts)
        self._requests: MockEngineRequests | None = None
        self._now_ns = 0
        self._arrived_frames: deque[memoryview] = deque()
        self._sent: list[bytes] = []
        self._crash: Exception | None = None
        self._stopped = False
        self._resume = threading.Semaphore(0)
        self._paused = threading.Semaphore(0)
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def start(self, now_ns: int) -> list[bytes]:
        """Start the link, and return its first frames."""
        return self.expire(now_ns)

    def receive(self, frame: bytes, now_ns: int) -> list[bytes]:
        """Deliver one frame, and return the frames that the link sends in response."""
        self._arrived_frames.append(memoryview(frame))
        return self.expire(now_ns)

    def expire(self, now_ns: int) -> list[bytes]:
        """Run the link at `now_ns` until it would block, and return what it sent. Raises what the link raised."""
        self._now_ns = now_ns
        self._resume.release()
        self._paused.acquire()
        if self._crash is not None:
            raise self._crash
        sent = self._sent
        self._sent = []
        return sent

    def held(self) -> dict[str, int]:
        """Return the resources that the link holds outside a round."""
        return {} if self._requests is None else self._requests.held()

    def end(self) -> None:
        self._stopped = True
        self._resume.release()
        self._thread.join()

    def _run(self) -> None:
        try:
            self._resume.acquire()
            self._requests = MockEngineRequests(self._offer, self, now_ns=lambda: self._now_ns)
            while True:
                if not self._requests.step():
                    self._pause()
        except _Stopped:
            return
        except Exception as error:  # any crash is reported to the case that caused it
            self._crash = error
        self._paused.release()

    def _pause(self) -> None:
        """Hand control back to the harness until its next call."""
        self._paused.release()
        self._resume.acquire()
        if self._stopped:
            raise _Stopped

    # The `ClientTransport` methods, which the link calls

    def send(self, frames: Sequence[Buffer], timeout_ms: int = 0) -> bool:
        """Queue the frames for the harness."""
        self._sent += [bytes(frame) for frame in frames]
        return True

    def poll(self, timeout_ms: int) -> list[memoryview]:
        """Return the frames that have arrived, waiting on the harness's clock."""
        deadline_ns = self._now_ns + timeout_ms * 1_000_000
        while not self._arrived_frames and self._now_ns < deadline_ns:
            self._pause()
        frames = list(self._arrived_frames)
        self._arrived_frames = deque()
        return frames

    def close(self) -> None:
        """Do nothing, since there is no socket."""


class LinkTestee(InProcess):
    """The testee for `DraftLink`. It stops the previous link and starts a new link for each case."""

    def __init__(self, transport: str, facts: Facts) -> None:
        super().__init__(Role.VERIFIER, facts, self._start_machine, transport)
        self._machine: LinkMachine | None = None

    def _start_machine(self) -> LinkMachine:
        self._machine = LinkMachine(self.facts)
        return self._machine

    def close(self) -> None:
        """Close the testee, and stop the link's thread."""
        super().close()
        if self._machine is not None:
            self._machine.end()
            self._machine = None


def verifier_peers() -> tuple[Peer, ...]:
    """Return the verifiers to test: plain, with a secret, without taps (hidden states), and with the final norm."""
    variants = [facts for role, facts in REFERENCE_VARIANTS if role is Role.VERIFIER]
    variants_with_timeout = [replace(facts, deadline_ms=HARNESS_TIMEOUT_MS) for facts in variants]
    return tuple(Peer("own verifier", Role.VERIFIER, facts, LinkTestee) for facts in variants_with_timeout)
