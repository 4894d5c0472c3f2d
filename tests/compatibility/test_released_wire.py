"""Wire 2.0 and 2.2 in both directions, held against what a released worker and verifier said to each other."""

import subprocess
from contextlib import closing
from copy import replace
from dataclasses import asdict

import httpx
import pytest

from dspark.app.diagnostics.worker_check import check
from dspark.app.serving.default_pair import TARGET
from dspark.drafters.blocks import drafter_config
from dspark.process.access.refusals import ModelNames
from dspark.sampling.audit import AuditPlan
from dspark.sampling.philox import Keys
from dspark.startup.speculative import DEFAULT_DRAFTER
from dspark.targets.source import open_target
from dspark_proto import FINAL_NORM, HelloParameters, ProposalReady, VerifierConnection, WireVersion, decode_frame
from dspark_proto.capture.own_drafter import OwnDrafter
from dspark_proto.capture.reader import read_frames
from dspark_proto.capture.records import Direction
from dspark_proto.capture.replay import LiveDrafter, replay
from dspark_proto.hello import CAPACITIES, Hello
from dspark_proto.limits import NO_COMMIT
from dspark_proto.messages import Close, Context, Open, Ping, Step
from dspark_proto.negotiation import spoken_versions
from dspark_proto.transports import Security, open_client, open_server
from dspark_spark.drafting.proposals import audit_proposal, read_proposal
from dspark_workers.server import run_step
from dspark_workers.worker import Worker
from tests.compatibility import stored_state, surface
from tests.compatibility.record_wire import (
    HEAD,
    MACHINE,
    PAIR,
    RELEASED,
    RELEASES,
    ROOT,
    serve,
    started,
    unpack_release,
)
from tests.support.drafts import compatibility
from tests.support.processes import wait_until
from tests.support.scribe import Scribe

pytestmark = pytest.mark.system


class Capture:
    """Recorded traffic of one wire `version`, with `rows` draft tokens in all. `bare_tokens` is as in its HELLO."""

    def __init__(self, folder, target, drafter, version, rows, *, bare_tokens=False):
        self.bare_tokens = bare_tokens
        self.entries = read_frames(folder / "serving.dspcap")
        self.frames = [decode_frame(entry.content) for entry in self.entries]
        self.target, self.drafter, self.version, self.rows = str(target), str(drafter), version, rows


CAPTURES = {
    "0.1.0": Capture(RELEASED, PAIR.target, PAIR.drafter, WireVersion.V2_0, 31),
    "df77da4": Capture(HEAD.parent, HEAD, f"mtp:{HEAD}", WireVersion.V2_2, 35),
    "09af47bd": Capture(RELEASED.with_name("09af47bd"), HEAD, f"mtp:{HEAD}", WireVersion.V2_2, 37, bare_tokens=True),
}


@pytest.fixture(params=CAPTURES)
def capture(request):
    return CAPTURES[request.param]


def signed(seed):
    return (seed ^ 2**63) - 2**63


def said_again(verifier, frame):
    """Today's frame for the call behind a recorded one."""
    message, slot = frame.message, frame.prefix.slot
    match message:
        case Hello():
            return verifier.hello(0)
        case Ping():
            return verifier.ping(0)
        case Open():
            return verifier.open(slot, **asdict(message) | {"seed": signed(message.seed)})
        case Context():
            has_taps = message.bodies[0].kind.name == "TAPS"
            bodies = frame.bodies if has_taps else (b"", *frame.bodies)
            return b"".join(verifier.context(slot, message.first_position, message.rows, *bodies).frames)
        case Step():
            bodies = dict(zip(("taps", "token_ids"), frame.bodies, strict=False))
            return verifier.step([replace(message.items[0], **bodies)], 0)
        case Close():
            return verifier.close(slot, message.cause)


def test_the_released_worker_drafts_for_todays_verifier(capture):
    """The worker is asked in the very bytes that it answered, and its rows pass today's checks and audit."""
    identities, hello = surface.identities(capture.target, capture.drafter), capture.frames[0].message
    capacities = {field.name: getattr(hello, field.name) for field in CAPACITIES}
    versions = spoken_versions(identities, drafter=False)
    assert versions == (capture.version,)
    offer = HelloParameters(identities, hello.epoch, versions=versions, bare_tokens=capture.bare_tokens, **capacities)
    verifier = VerifierConnection(offer)
    for _ in range(1, hello.serial):  # those that found no connection yet
        verifier.hello(0)
    last, audited = {}, 0
    for entry, frame in zip(capture.entries, capture.frames, strict=True):
        last[type(frame.message)] = frame.message
        if entry.direction is Direction.UP:
            assert bytes(said_again(verifier, frame)) == entry.content
            continue
        for event in verifier.receive(entry.content, 0):
            if isinstance(event, ProposalReady):
                proposal = read_proposal(event, identities.vocab_size)
                keys = Keys(seed=signed(last[Open].seed), generation=0, round=event.round)
                audited += audit_proposal(proposal, last[Step].items[0].anchor_position, keys, AuditPlan(1)).passed
                event.lease.release()
    assert audited == capture.rows
    assert not any(verifier.counters.values())


def test_todays_drafter_core_answers_the_released_verifier_alike(capture):
    report = replay(capture.entries, OwnDrafter(capture.entries), same_rows=True)
    assert report.faults == []
    assert report.identical > 11


def test_todays_worker_drafts_for_the_released_verifier(capture):
    """Each session up to its first accepted draft: later digests cover drafts, which a better worker may change."""
    entries, diverged, bodies = [], set(), 0
    for entry, frame in zip(capture.entries, capture.frames, strict=True):
        if isinstance(frame.message, Step) and frame.message.items[0].accepted_count not in (0, NO_COMMIT):
            diverged.add(frame.prefix.generation)
        if frame.prefix.generation not in diverged and frame.message.NAME not in ("PING", "PONG"):
            entries.append(entry)
            if isinstance(frame.message, Step):
                bodies += len(frame.bodies)
    assert bodies, "a STEP with taps is among them"
    models = ("--target", capture.target, "--drafter", capture.drafter)
    worker = ("worker", *models, *MACHINE[4:], "--listen", "tcp://127.0.0.1:0")
    with started(ROOT, *worker) as address, closing(open_client(address)) as client:
        report = replay(entries, LiveDrafter(client, 60_000), 60_000)
    assert report.faults == []
    assert report.equivalent >= 3, "ACCEPT, a greedy reply and a sampled one"


@pytest.mark.parametrize(
    ("whole", "identity"),
    [
        (False, "3885fba2afc62036e04db2b79643bff7d63ab47bf21eea42e255d8020983d5d4"),
        (True, "digest-whole-files:cc59fb6c38eb67689fee62ecf905b68b"),
    ],
)
def test_the_default_drafter_is_called_as_in_4975fc1(whole, identity):
    source = open_target(str(PAIR.target), whole)
    said = compatibility(source, source.tokenizer(), DEFAULT_DRAFTER, drafter_config.read(DEFAULT_DRAFTER))
    assert (said.draft_identity, said.tap_layers, said.tap_width) == (identity, (2, 9, 16, 23, 30), 960)
    assert said.token_map_hash.hex() == "57bdeed392d255615d82b506e887d9a2daf4997f3d88287726108bb525c6c765"


@pytest.mark.slow
@pytest.mark.parametrize("commit", RELEASES[:3])
def test_a_peer_before_wire_2_2_and_one_with_the_final_norm_part_at_hello(tmp_path, commit):
    release = unpacked(tmp_path, commit)
    head = replace(surface.identities(PAIR.target, PAIR.drafter), tap_layers=(FINAL_NORM,))
    with started(release, "worker", *MACHINE, "--drafter", PAIR.drafter, "--listen", "tcp://127.0.0.1:0") as address:
        assert "upgrade the worker" in check(address, Security(), 60, (head, ModelNames("big", "small"))).problem
    worker = Worker(
        Scribe(head.vocab_size, []), HelloParameters(head, 1, versions=(WireVersion.V2_2,)), slots=1, length=8
    )
    with closing(open_server("tcp://127.0.0.1:0")) as server:
        drafting = ("--worker", server.endpoint, "--speculative-config", PAIR.speculative())
        with started(release, "spark", *MACHINE, "--port", "0", *drafting) as url:
            client, body = httpx.Client(base_url=url, timeout=300, trust_env=False), {"prompt": "hi", "max_tokens": 4}
            wait_until(lambda: run_step(worker, server, 20) or "bad_version" in client.get("/ready").text)
            assert client.post("/v1/completions", json=body).is_success


def unpacked(folder, commit):
    try:
        return unpack_release(folder, commit)
    except OSError, subprocess.CalledProcessError:
        pytest.skip("this checkout lacks the released commit")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("commit", "models"),
    [
        *(pytest.param(commit, (), id=f"{commit}-tiny") for commit in RELEASES),
        *(pytest.param(commit, (TARGET, None), id=f"{commit}-shipped") for commit in RELEASES[1:]),
        *(pytest.param(commit, (HEAD, f"mtp:{HEAD}"), id=f"{commit}-mtp") for commit in RELEASES[3:]),
    ],
)
def test_released_processes_and_todays_serve_together(tmp_path, commit, models):
    release = unpacked(tmp_path, commit)
    old_worker, old_verifier = serve(release, ROOT, *models), serve(ROOT, release, *models)
    assert old_worker[0]["choices"][0]["text"] == old_verifier[0]["choices"][0]["text"]
    assert all(answer["speculation"]["verified"] > 0 for answer in old_worker + old_verifier)


@pytest.mark.slow
@pytest.mark.parametrize("released_side", ["host_tree", "guest_tree"])
@pytest.mark.parametrize("commit", RELEASES[8:])
def test_a_released_machine_and_todays_pair_and_draft_together(tmp_path, commit, released_side):
    trees = {released_side: unpacked(tmp_path, commit)}
    with stored_state.joined_server(tmp_path, PAIR, invite=True, **trees) as url:
        assert stored_state.complete(url)["speculation"]["verified"] > 0
