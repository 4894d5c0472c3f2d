"""Production links and a production worker, on every transport, beside peers that do each wrong thing at each step.

One verifier has a pool of a good worker and of many bad ones at once. Nothing may raise, on either side: the engine's
text stays what it is, the good worker drafts, and the bad ones are tried again and again.
"""

import logging
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass
from functools import partial

import pytest
import zmq

from dspark_proto.transports import Security, open_client
from dspark_proto.transports.security import NO_SECURITY
from dspark_proto.transports.zmq import ZmqClient, ZmqServer
from dspark_spark.drafting.draft_pool import DraftPool
from dspark_spark.drafting.pool_members import PoolMember
from dspark_spark.engine.engine import Engine
from dspark_spark.engine.runner import EngineRunner
from dspark_spark.monitoring.metrics import ServerMetrics
from tests.conftest import TinyPair
from tests.support.cutting_relay import Cut, CuttingRelay
from tests.support.link_keys import Keys, make_keys
from tests.support.rig import LENGTH, Parts, Rig, Wire, load_parts, plain_settings
from tests.support.ucx import need_ucxx
from tests.support.worker_thread import serving

pytestmark = pytest.mark.system

PATIENT_MS = 60_000
LIMIT_S = 120.0
PROMPT = [3, 14, 15, 92, 65, 35]
ACTS = ("close", "reset", "stall", "garbage")
STEPS = (0, 1, 40, 700)
"""Bytes: nothing yet, within a greeting, after it or within a TLS or UCX handshake, among the frames that follow."""
HEARTBEAT_MS = 200
"""Of the bad links. An idle one takes seven heartbeats to carry 700 bytes."""


@dataclass(frozen=True)
class Kind:
    scheme: str
    worker: Callable[[Keys], Security] = lambda keys: NO_SECURITY
    verifier: Callable[[Keys], Security] = lambda keys: NO_SECURITY


KINDS = {
    "zmq": Kind("tcp"),
    "zmq+curve": Kind(
        "tcp", lambda keys: keys.curve_of("worker", "allowed"), lambda keys: keys.curve_of("spark", "worker.pub")
    ),
    "tcp": Kind("plain+tcp"),
    "tls": Kind("tls+tcp", lambda keys: keys.tls_of("worker"), lambda keys: keys.tls_of("spark")),
    "ucx": Kind("ucx"),
}


@pytest.fixture(scope="module")
def keys(tmp_path_factory: pytest.TempPathFactory) -> Keys:
    return make_keys(tmp_path_factory.mktemp("keys"))


@pytest.fixture(scope="module")
def parts(tiny_pair: TinyPair) -> Parts:
    return load_parts(tiny_pair.target, tiny_pair.drafter)


def member(parts: Parts, address: str, security: Security, deadline_ms: int = 200, **more: object) -> PoolMember:
    parameters = parts.parameters(step_deadline_ms=deadline_ms, **more)
    return PoolMember(address, parameters, deadline_ms, partial(open_client, address, security))


def rig_of(parts: Parts, members: Sequence[PoolMember]) -> tuple[Rig, DraftPool]:
    pool = DraftPool(members)
    settings = plain_settings(slots=4, max_context=LENGTH, max_num_batched_tokens=32)
    core = Engine(parts.model, parts.tokenizer, settings, parts.drafter, pool)
    engine = EngineRunner(core, ServerMetrics(parts.drafter.depth))
    return Rig(parts, engine, Wire(parts.worker())), pool


def check_service(rig: Rig, pool: DraftPool, good: str, pending: Callable[[], list[str]]) -> None:
    """Requests are answered, with drafts of the good worker, until everything planned has happened."""
    expected = rig.answer(PROMPT, speculate=False, max_tokens=8).ids
    ends = time.monotonic() + LIMIT_S
    while pending() or not rig.total("spec_decode_num_accepted_tokens_total"):
        assert time.monotonic() < ends, pending()
        assert rig.answer(PROMPT, max_tokens=8).ids == expected
    assert [worker.state for worker in pool.workers if worker.address == good] == ["up"]


@pytest.mark.expensive_except("tcp")
@pytest.mark.parametrize("name", KINDS)
def test_a_peer_that_breaks_off_anywhere_harms_no_other(
    name: str, parts: Parts, keys: Keys, caplog: pytest.LogCaptureFixture
) -> None:
    kind = KINDS[name]
    if kind.scheme == "ucx":
        need_ucxx()
    security = kind.verifier(keys)
    with ExitStack() as stack:
        worker = parts.worker(slots=8, step_deadline_ms=PATIENT_MS)
        good = stack.enter_context(serving(worker, kind.scheme, kind.worker(keys)))
        harmed = parts.worker(slots=8, heartbeat_ms=HEARTBEAT_MS)
        victim = stack.enter_context(serving(harmed, kind.scheme, kind.worker(keys)))
        port = int(victim.rpartition(":")[2])
        cuts = [Cut(act, after) for act in ACTS for after in STEPS]
        cuts += [Cut(act, after, "verifier") for act in ACTS for after in (1,)]
        relays = [CuttingRelay(port, cut) for cut in cuts]
        for relay in relays:
            stack.callback(relay.close)
        addresses = [f"{kind.scheme}://127.0.0.1:{relay.port}" for relay in relays]
        bad = [member(parts, address, security, heartbeat_ms=HEARTBEAT_MS) for address in addresses]
        rig, pool = rig_of(parts, [member(parts, good, security, PATIENT_MS), *bad])
        stack.callback(pool.close)
        check_service(
            rig, pool, good, lambda: [str(relay.cut) for relay in relays if relay.cuts <= (relay.cut.act != "stall")]
        )
    assert [record for record in caplog.records if record.levelno >= logging.ERROR] == []


def test_a_peer_that_fills_the_queue_of_a_busy_worker_and_leaves_does_not_abort_it() -> None:
    """libzmq aborts when a heartbeat falls due on such a connection, so neither end may have any."""
    with closing(ZmqServer()) as server:
        with closing(ZmqClient(server.endpoint)) as client:
            assert [end._socket.getsockopt(zmq.HEARTBEAT_IVL) for end in (server, client)] == [0, 0]
            assert all(client.send([bytes(100)], 60_000) for _ in range(600))
            assert server._socket.poll(60_000)
        assert server.poll(60_000)


WORKERS = {"stranger": "issuer", "elsewhere": "IP address mismatch", "expired": "expired", "future": "not yet valid"}
VERIFIERS = {"stranger": "TLS failed", "expired": "CERTIFICATE_EXPIRED", "future": "TLS failed"}


def test_a_certificate_that_is_not_accepted_costs_that_link_alone(
    parts: Parts, keys: Keys, caplog: pytest.LogCaptureFixture
) -> None:
    """Of workers, and of verifiers of a good worker; the link says what is wrong with it."""
    own = keys.tls_of("spark")
    with ExitStack() as stack:
        good = stack.enter_context(serving(parts.worker(step_deadline_ms=PATIENT_MS), "tls+tcp", keys.tls_of("worker")))
        members, reasons = [member(parts, good, own, PATIENT_MS)], dict[str, str]()
        for name, reason in WORKERS.items():
            address = stack.enter_context(serving(parts.worker(), "tls+tcp", keys.tls_of(name)))
            members.append(member(parts, address, own))
            reasons[address] = reason
        for name, reason in VERIFIERS.items():
            address = f"{good} as {name}"
            members.append(PoolMember(address, parts.parameters(), 200, partial(open_client, good, keys.tls_of(name))))
            reasons[address] = reason
        rig, pool = rig_of(parts, members)
        stack.callback(pool.close)

        def silent() -> list[str]:
            return [w.address for w in pool.workers if reasons.get(w.address, "") not in (w.last_error or "")]

        check_service(rig, pool, good, silent)
        assert [worker.state for worker in pool.workers] == ["up"] + ["refused"] * len(reasons)
    assert [record for record in caplog.records if record.levelno >= logging.ERROR] == []
