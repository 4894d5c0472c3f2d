"""The child process of the fuzzer of rank frames. A case depends only on the seed and its number."""

import copy
import json
import queue
import struct
import sys
from contextlib import ExitStack, closing
from functools import cache
from pathlib import Path
from random import Random
from unittest.mock import patch

from msgspec import msgpack

from dspark import system
from dspark.app.pairing.compute import control, probes, tls
from dspark.errors import GroupBrokenError, UserError
from dspark.models.engines.packed import rows
from dspark.parallel import encryption, rendezvous
from dspark.parallel.connection import MESSAGE
from dspark.parallel.heartbeats import STOPPED
from dspark.process.output import streams
from dspark_proto.join import messages
from dspark_proto.join.fields import JoinError
from dspark_proto.join.task import Task
from dspark_proto.transports.tls_identity import TlsIdentity
from tests.lab.damaged_files import sanitizers
from tests.lab.input_fuzzing import stage_sessions
from tests.lab.input_fuzzing.campaign import ACCEPTED, REFUSED, print_outcomes
from tests.lab.input_fuzzing.mutations import damage_bytes, damage_tree
from tests.lab.input_fuzzing.rank_frames import TARGETS
from tests.lab.input_fuzzing.rank_sessions import (
    FAMILY_NAMES,
    HEADER,
    MAX_CACHE_BYTES,
    InstantSystem,
    MemorySocket,
    ReplayingPeer,
    group_with,
    record_all_families,
    spoil_numbers,
)

MAX_REASON_CHARACTERS = 5000
_NONCE = bytes(16)


def check_reason(reason):
    """Check the text that a user gets to see in a log or a terminal."""
    assert reason.strip(), "there is no reason"
    assert streams.escape_line(reason) == reason, f"the reason has control characters: {reason!r}"
    assert len(reason) <= MAX_REASON_CHARACTERS, f"the reason has {len(reason)} characters"
    return REFUSED


def damage_message(random, body):
    """Return msgpack with a changed value, with changed bytes, or with a field that is nested very deeply."""
    kind = random.random()
    tree = msgpack.decode(body)
    if kind < 0.8:
        return msgpack.encode(damage_tree(random, tree))
    if kind < 0.97:
        return damage_bytes(random, body)
    extended = {**tree, "more": None} if isinstance(tree, dict) else [*tree, None]
    return msgpack.encode(extended)[:-1] + b"\x91" * 30_000 + b"\xc0"


def replay(session, rank, peer, sampler="vocabulary"):
    """Run a rank against a peer. It must finish, or end the group with a reason, and raise nothing else."""
    with closing(group_with(rank, peer)) as group:
        try:
            session.run(group, sampler=sampler)
        except GroupBrokenError as error:
            reason = str(error)
        else:
            return ACCEPTED
    assert " failed: " not in reason, f"a rank blames itself: {reason}"
    has_run_all_plans = rank and peer.is_exhausted and "closed the connection" in reason
    return ACCEPTED if has_run_all_plans else check_reason(reason)


def fuzz_plans(random, sessions):
    """Change, drop, repeat or move rank 0's plans. They may also be those for another model, or another sampler."""
    session = random.choice(sessions)
    planned_for = session if random.random() < 0.9 else random.choice(sessions)
    steps = copy.deepcopy([session.steps[0][0], *planned_for.steps[0][1:]])  # the first step compares the models
    for index in random.sample(range(len(steps)), random.choice((1, 1, 2))):
        if random.random() < 0.8:
            steps[index].plan = damage_message(random, steps[index].plan)
    if random.random() < 0.3:
        index = random.randrange(1, len(steps))
        moved = steps.pop(index) if random.random() < 0.6 else steps[index]
        if random.random() < 0.7:
            steps.insert(random.randint(1, len(steps)), moved)
    sampler = "vocabulary" if random.random() < 0.8 else random.choice(("replicated", "requests"))
    return replay(session, 1, ReplayingPeer(steps), sampler)


def fuzz_arrays(random, sessions):
    """Put extreme numbers into the exchanges of either rank. Most go to rank 0, which draws tokens from them."""
    session = random.choice(sessions)
    rank = random.choice((0, 0, 0, 1))
    steps = copy.deepcopy(session.steps[1 - rank])
    arrays = random.choice([step.arrays for step in steps if step.arrays])
    index = random.choice((-1, random.randrange(len(arrays))))
    for _ in range(random.choice((1, 1, 3))):
        arrays[index] = spoil_numbers(random, arrays[index])
    return replay(session, rank, ReplayingPeer(steps))


def fuzz_frames(random, sessions):
    """Damage one frame as bytes, mostly in its header."""
    session = random.choice(sessions)
    rank = random.randrange(2)
    steps = session.steps[1 - rank]
    victim = random.randrange(sum(len(step.arrays) for step in steps))

    def alter(index, frame):
        length = random.choice((HEADER.size, HEADER.size, len(frame))) if index == victim else 0
        return damage_bytes(random, frame[:length]) + frame[length:] if length else frame

    return replay(session, rank, ReplayingPeer(steps, alter))


def fuzz_stage_requests(random):
    """Change, drop or repeat what a host has sent to a pipeline stage."""
    source = stage_sessions.source_named(random.choice(FAMILY_NAMES))
    requests = list(stage_sessions.record_requests(source.name))
    index = random.randrange(len(requests))
    kind = random.random()
    if kind < 0.8:
        requests[index] = damage_message(random, requests[index])
    elif kind < 0.9:
        del requests[index]
    else:
        requests.insert(random.randrange(len(requests)), requests[index])
    reason = stage_sessions.replay_requests(source, requests)
    return ACCEPTED if reason is None else check_reason(reason)


def fuzz_stage_replies(random):
    """Damage one of a pipeline stage's replies to the host."""
    source = stage_sessions.source_named(random.choice(FAMILY_NAMES))
    victim = random.randrange(stage_sessions.MIN_REPLY_COUNT) + 1

    def alter(number, body):
        return damage_message(random, body) if number == victim else body

    reason = stage_sessions.run_session(source, alter_reply=alter)
    assert " failed: " not in (reason or ""), f"the host blames itself: {reason}"
    return ACCEPTED if reason is None else check_reason(reason)


def fuzz_heartbeats(random):
    """Whatever comes before the connection closes, the group must end with a reason."""
    data = b"\n\n\r\n" + random.choice((STOPPED, "rank 1 on laptop was stopped", "")).encode() + b"\n"
    for _ in range(random.randrange(3)):
        data = damage_bytes(random, data)
    instant = InstantSystem()
    with closing(group_with(random.randrange(2), MemorySocket(), data, instant)) as group:
        instant.watch()
        return ACCEPTED if group.heartbeats.reason == STOPPED else check_reason(group.heartbeats.reason)


def fuzz_rendezvous(random):
    """Damage the greeting that rank 0 gets, or one of the messages that another rank gets."""
    me = rendezvous.RankInfo(random.randrange(2), 2, {"--dtype": "packed"}, 1.0, b"secret")
    protection = encryption.RankEncryption(me.rank, me.secret, encrypts=False)
    statement = encryption._Statement("authenticated")

    def connection_with(sent, is_damaged):
        bodies = [msgpack.encode(message) for message in sent]
        if is_damaged:
            index = random.randrange(len(bodies))
            bodies[index] = damage_message(random, bodies[index])
        return MemorySocket(b"".join(HEADER.pack(MESSAGE, 0, len(body)) + body for body in bodies))

    with patch.object(rendezvous.secrets, "token_bytes", return_value=_NONCE):
        if me.rank == 0:
            greeted = queue.SimpleQueue()
            hello = rendezvous._Hello(1, False, "laptop", me.facts, _NONCE, rendezvous._proof(me, 1, _NONCE))
            rendezvous._greet(connection_with([statement, hello], True), "laptop", protection, "0", me, greeted)
            return REFUSED if greeted.empty() else ACCEPTED
        answer = rendezvous._Answer(rendezvous._proof(me, 0, _NONCE), ["desk", "laptop"])
        damaged = random.randrange(2)
        ends = [
            connection_with([statement, rendezvous._Challenge("0", _NONCE), answer], end == damaged) for end in range(2)
        ]
        with patch.object(rendezvous.socket, "create_connection", side_effect=ends):
            try:
                membership = rendezvous._try_join("127.0.0.1", 0, protection, me, give_up_at_s=0)
            except (OSError, UserError, GroupBrokenError) as error:
                return check_reason(str(error))
    assert len(membership.hosts) == me.size, "a rank has no name, by which an error could call it"
    return ACCEPTED


@cache
def list_negotiation():
    """Return an identity, and one message of each kind."""
    identity = TlsIdentity.generate()
    common = {"epoch": "0" * 16, "hosts": ("desk", "laptop"), "load_deadline_s": 60.0, "step_deadline_s": 10.0}
    common |= {"dtype": "packed", "quantization": "none", "kv_cache_dtype": "auto"}
    return identity, (
        control.Release("0.1"),
        control.Invite(identity.certificate, 8002),
        control.Offer(identity.certificate, 1 << 30, 1e9, 1e10),
        control.Assign(messages.encode(Task(number=0, target="model"))),
        control.Progress(1),
        control.Fetched(7),
        control.Refused(7, "the disk is full"),
        control.Start(control.RankSettings(**common, guest_parts=8, sampler="vocabulary")),
        control.Start(control.StageSettings(**common, rank=1, first_layer=0, end_layer=4, image_span_tokens=0)),
        control.Stop("it was stopped"),
    )


def fuzz_negotiation(random):
    """Damage a message of `dspark join --compute`, or its probe of the link, and use it as its receiver does."""
    identity, all_messages = list_negotiation()
    if random.random() < 0.15:
        requests = struct.pack("<II", 4, 1) + b"data" + struct.pack("<II", 0, 0)
        try:
            probes.answer_link_probe(MemorySocket(damage_bytes(random, requests)))
        except OSError as error:
            return check_reason(str(error))
        return ACCEPTED
    sent = random.choice(all_messages)
    body = damage_message(random, msgpack.encode(sent))
    frame = struct.pack("<I", len(body)) + body
    channel = control.ControlChannel(MemorySocket(damage_bytes(random, frame) if random.random() < 0.1 else frame))
    try:
        message = channel.receive(type(sent))
        if isinstance(message, control.Invite | control.Offer):
            tls.create_context(identity, message.certificate, is_host=isinstance(message, control.Offer))
        elif isinstance(message, control.Assign):
            messages.decode(message.task)
    except (UserError, JoinError) as error:
        return check_reason(str(error))
    return ACCEPTED


def run_case(sessions, seed, number):
    random = Random(f"{seed}/{number}")
    target = TARGETS[number % len(TARGETS)]
    with_session = {"plans": fuzz_plans, "arrays": fuzz_arrays, "frames": fuzz_frames}
    if target in with_session:
        return with_session[target](random, sessions)
    others = {"heartbeats": fuzz_heartbeats, "rendezvous": fuzz_rendezvous, "negotiation": fuzz_negotiation}
    others |= {"stage_requests": fuzz_stage_requests, "stage_replies": fuzz_stage_replies}
    return others[target](random)


def main(folder, is_sanitized, seed, first, stop):
    sessions = record_all_families()
    with ExitStack() as stack:
        if is_sanitized:
            stack.enter_context(sanitizers.install(Path(folder)))
            on_heap = rows.sparse_memory
            # A KV cache may reserve far more addresses than the sanitizer's heap has.
            rows.sparse_memory = lambda size: on_heap(size) if size < MAX_CACHE_BYTES else system.sparse_memory(size)
        print_outcomes(lambda number: run_case(sessions, seed, number), first, stop)


if __name__ == "__main__":
    main(*json.loads(sys.argv[1]))
