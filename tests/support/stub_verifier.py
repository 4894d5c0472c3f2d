"""A verifier without a model, for tests of the wire. Its rounds have DeepSeek-V4's sizes, and go to `stub_drafter`."""

import time
from collections.abc import Sequence

from dspark_proto import (
    EMPTY_DIGEST,
    NO_COMMIT,
    Accepted,
    Lane,
    ProposalReady,
    StepItem,
    SupportPolicy,
    VerifierConnection,
    prefix_digest,
)
from dspark_proto.memory import aligned_memory
from dspark_proto.transports import ClientTransport
from tests.support.stub_drafter import (
    DEPTH,
    TAP_LAYERS,
    TAP_WIDTH,
    TOKEN,
    Layout,
)

VOCAB = 129_280
SPARSE = Layout("sparse", 32, VOCAB)
DENSE = Layout("dense", 0, VOCAB)

ACCEPTED = 2
"""Drafts that survive each round, so that a STEP brings three tap rows for every request."""

TAP_ROWS = ACCEPTED + 1
_COMMIT = 11
_WAIT_S = 60.0


class Verifier:
    """One transport's verifier with `requests` open slots."""

    def __init__(self, client: ClientTransport, layout: Layout, requests: int) -> None:
        self.connection = VerifierConnection(layout.parameters(epoch=1, slots=requests))
        self.step_bytes = self.reply_bytes = 0
        self._client = client
        client.place = self.connection.place
        self._taps = bytes(range(256)) * (TAP_ROWS * len(TAP_LAYERS) * TAP_WIDTH * 2 // 256)
        self._digests = [EMPTY_DIGEST] * requests
        self._buffer = aligned_memory(requests * (len(self._taps) + 64) + 8192)
        self._round = 0
        self._connect()
        support = SupportPolicy(layout.support)
        for slot in range(requests):
            self._tell(self.connection.open(slot, slot + 1, seed=0, support=support, lane=Lane.RATIO))

    def _connect(self) -> None:
        until = time.monotonic() + _WAIT_S
        while not self._client.send([self.connection.hello(time.monotonic_ns())], 100):
            if time.monotonic() > until:
                raise TimeoutError("the stub drafter does not answer")
        while not any(isinstance(event, Accepted) for event in self._events(100)):
            if time.monotonic() > until:
                raise TimeoutError("the stub drafter does not accept")

    def _events(self, timeout_ms: int) -> list[object]:
        frames = self._client.poll(timeout_ms)
        return [event for frame in frames for event in self.connection.receive(frame, time.monotonic_ns())]

    def _tell(self, frame: memoryview) -> None:
        if not self._client.send([frame], 1000):
            raise ConnectionError("the link to the stub drafter went down")

    def _item(self, slot: int) -> StepItem:
        """The slot's next STEP: it commits two drafts and a correction, and brings their taps."""
        first = self.connection.context_end(slot)
        return StepItem(
            session=slot + 1,
            slot=slot,
            generation=self.connection.generation(slot),
            round=self._round,
            anchor_token=_COMMIT,
            anchor_position=first + TAP_ROWS,
            prefix_digest=self._digests[slot],
            depth=DEPTH,
            lane=Lane.RATIO,
            accepted_count=ACCEPTED if self._round > 1 else NO_COMMIT,
            commit_token=_COMMIT,
            tap_first=first,
            tap_rows=TAP_ROWS,
            taps=self._taps,
        )

    def prepare(self) -> list[StepItem]:
        """Return the next round's items, as an engine makes them between rounds."""
        self._round += 1
        surviving = (_COMMIT, TOKEN, TOKEN)
        self._digests = [prefix_digest(surviving, digest) for digest in self._digests]
        return [self._item(slot) for slot in range(len(self._digests))]

    def round(self, items: Sequence[StepItem]) -> float:
        """Run one round, release its proposals, and return its seconds."""
        began_s = time.perf_counter()
        frame = self.connection.step(items, time.monotonic_ns(), self._buffer)
        self._tell(frame)
        self.step_bytes = len(frame)
        self.reply_bytes = ready = 0
        while ready < len(items):
            for reply in self._client.poll(1000):
                self.reply_bytes += len(reply)
                for event in self.connection.receive(reply, time.monotonic_ns()):
                    if isinstance(event, ProposalReady):
                        ready += 1
                        event.lease.release()
            if time.perf_counter() - began_s > _WAIT_S:
                raise TimeoutError(f"{ready} of {len(items)} proposals came")
        return time.perf_counter() - began_s
