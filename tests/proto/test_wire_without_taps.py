"""Version 2.1: token ids in place of taps, cache scopes, and what peers of 2.0 are told."""

from copy import replace
from hashlib import sha256

import pytest
from wire_pairs import (
    ANCHOR,
    SESSION,
    VOCAB,
    Pair,
    compatibility,
    connect,
    counted,
    parameters,
    reply_arrays,
    taps,
    tokens_bytes,
)

from dspark.process.access.refusals import ModelNames, explain
from dspark_proto import (
    Cause,
    Checksum,
    DrafterConnection,
    Dtype,
    ErrorCode,
    Key,
    LocalProtocolError,
    SlotState,
    VerifierConnection,
    WireVersion,
    decode_frame,
    encode_frame,
    prefix_digest,
    spoken_versions,
)
from dspark_proto.bodies import describe
from dspark_proto.messages import Context, Step
from dspark_proto.negotiation import hello_message
from dspark_proto.registry import BodyKind
from dspark_proto.verifier.rounds import step_room

V1, V2_0, V2_1 = WireVersion.V1_0, WireVersion.V2_0, WireVersion.V2_1
NO_TAPS = compatibility(tap_layers=(), tap_width=0)
SCOPE = b"tenant-1"
DRAFT = 7


def side(epoch, compat=NO_TAPS, *, drafter, **changes):
    return parameters(epoch, compat, **({"versions": spoken_versions(compat, drafter=drafter)} | changes))


def opened(**changes):
    pair = connect(side(100, drafter=False, **changes), side(200, drafter=True, **changes))
    pair.open()
    return pair


def item(pair, text, round_=1, slot=0, start=bytes(8), **changes):
    """The item that brings what the drafter lacks of `text`, the tokens before the anchor."""
    new = text[pair.verifier.context_end(slot) :]
    fields = {"taps": b"", "token_ids": tokens_bytes(*new), "prefix_digest": prefix_digest(text, start)}
    return pair.item(round_, slot, tap_rows=len(new), **(fields | changes))


def answer(pair, asked):
    (arrived,) = pair.step(asked)
    (proposal,) = pair.down(*pair.drafter.reply(arrived, **reply_arrays(token=DRAFT)))
    proposal.lease.release()
    return arrived


def tokens_body(*tokens):
    body = tokens_bytes(*tokens)
    return describe(BodyKind.TOKENS, Dtype.INT32, len(tokens), 1, body, Checksum.XXH3_64), body


EMPTY_TAPS = describe(BodyKind.TAPS, Dtype.BF16, 1, 0, b"", Checksum.XXH3_64), b""
SOME_TAPS = describe(BodyKind.TAPS, Dtype.BF16, 1, 24, taps(1), Checksum.XXH3_64), taps(1)


def step_frame(items, *bodies):
    key = Key(items[0].slot, items[0].generation, items[0].round) if len(items) == 1 else Key()
    return encode_frame(Step(tuple(items), tuple(one for one, _ in bodies)), key, [raw for _, raw in bodies])


def refusals(verifier, drafter):
    """What the verifier and the drafter learn when they cannot talk."""
    pair = Pair(VerifierConnection(verifier), DrafterConnection(drafter))
    (received,) = pair.up(pair.verifier.hello(0))
    (rejected,) = pair.down(pair.drafter.reject())
    return rejected, received


def in_words(rejected, received):
    names, found = ModelNames("big", "small"), received.mismatch
    return (
        explain(rejected.code, rejected.field, rejected.local, rejected.peer, names),
        explain(received.code, found.field, found.local, found.peer, names),
    )


@pytest.mark.parametrize(
    ("changes", "field"),
    [
        ({"tap_layers": ()}, "tap_layers"),
        ({"tap_width": 0}, "tap_width"),
        ({"tap_layers": (), "tap_width": 0, "tap_dtype": Dtype.FP32}, "tap_layers"),
    ],
)
def test_no_taps_has_one_form(changes, field):
    with pytest.raises(LocalProtocolError) as caught:
        compatibility(**changes)
    assert (caught.value.code, caught.value.where) == (ErrorCode.BAD_FIELD, f"COMPATIBILITY.{field}")


def test_versions_of_each_side():
    assert (NO_TAPS.reads_taps, compatibility().reads_taps) == (False, True)
    assert spoken_versions(NO_TAPS, drafter=True, allow_v1=True) == spoken_versions(NO_TAPS, drafter=False) == (V2_1,)
    assert spoken_versions(compatibility(), drafter=True) == (V2_0, V2_1)
    assert spoken_versions(compatibility(), drafter=False, allow_v1=True) == (V2_0, V1)
    assert [version.text for version in WireVersion] == ["1.0", "2.0", "2.1", "2.2"]


@pytest.mark.parametrize("versions", [(V2_0,), (V2_1, V2_0), (V2_1, V1)])
def test_no_taps_needs_2_1(versions):
    with pytest.raises(LocalProtocolError, match="V2_1 alone"):
        parameters(1, NO_TAPS, versions=versions)


def test_terms_without_taps():
    pair = opened(dense_rows=True)
    for terms in (pair.verifier.negotiated, pair.drafter.negotiated):
        assert (terms.version, terms.tap_row_bytes, terms.reads_taps, terms.dense_rows) == (V2_1, 0, False, True)


def test_with_taps_2_1_has_the_bytes_of_2_0():
    def conversation(version):
        pair = connect(parameters(100, versions=(version,)), side(200, compatibility(), drafter=True))
        assert pair.verifier.negotiated.version is version
        pair.open()
        frames = [*pair.verifier.context(0, 0, 1, taps(1), tokens_bytes(ANCHOR)).frames]
        frames.append(pair.verifier.step([pair.item(token_ids=tokens_bytes(ANCHOR))], 0))
        (arrived,) = pair.up(*frames)[-1].items
        assert (arrived.taps, arrived.token_ids) == (taps(1), b"")
        return [bytes(frame) for frame in (*frames, *pair.drafter.reply(arrived, **reply_arrays()))]

    assert conversation(V2_1) == conversation(V2_0)


def test_a_drafter_of_2_0_meets_a_verifier_without_taps():
    rejected, received = refusals(side(100, drafter=False), parameters(200))
    assert rejected.code is ErrorCode.BAD_VERSION
    said, _ = in_words(rejected, received)
    assert "small is a draft model, and the worker expects another kind" in said
    assert "upgrade the worker" in said


def test_a_verifier_of_2_0_meets_a_drafter_without_taps():
    rejected, received = refusals(parameters(100), side(200, drafter=True))
    assert (rejected.code, rejected.local) == (ErrorCode.BAD_VERSION, "2.0")
    assert "upgrade the verifier" in rejected.peer
    at_verifier, at_drafter = in_words(rejected, received)
    assert "its drafter is a draft model, and small is of another kind: give both the same --drafter" in at_verifier
    assert "if they have it, upgrade the verifier" in at_drafter


def test_a_drafter_with_taps_names_the_field_to_a_verifier_without():
    rejected, received = refusals(side(100, drafter=False), side(200, compatibility(), drafter=True))
    assert rejected.code is ErrorCode.INCOMPATIBLE
    assert "tap_layers is none here, 2,14,26 there" in in_words(rejected, received)[0]


def test_no_taps_is_a_bad_field_in_2_0():
    drafter = DrafterConnection(side(200, compatibility(), drafter=True))
    compat = NO_TAPS.encoded()
    hello = replace(hello_message(parameters(100), 1), compat=compat, compat_hash=sha256(compat).digest())
    (received,) = drafter.receive(encode_frame(hello), 0)
    assert (received.code, received.mismatch.field) == (ErrorCode.BAD_FIELD, "COMPATIBILITY.tap_layers")


def test_context_is_tokens_in_chunks_within_credit():
    pair = opened(context_credit_rows=5000)
    text = [position % VOCAB for position in range(6000)]
    sent = pair.verifier.context(0, 0, 6000, b"", tokens_bytes(*text))
    assert sent.rows == 5000
    assert [[body.kind for body in decode_frame(frame).message.bodies] for frame in sent.frames] == [
        [BodyKind.TOKENS]
    ] * 2
    events = pair.up(*sent.frames)
    assert [(event.rows, len(event.taps)) for event in events] == [(4096, 0), (904, 0)]
    assert b"".join(event.token_ids for event in events) == tokens_bytes(*text[:5000])
    assert answer(pair, item(pair, text)).token_ids == tokens_bytes(*text[5000:])


@pytest.mark.parametrize(
    ("rows", "token_ids", "code"),
    [
        (b"", b"", ErrorCode.WRONG_SIZE),
        (b"", tokens_bytes(1, 2), ErrorCode.WRONG_SIZE),
        (taps(1), tokens_bytes(1), ErrorCode.WRONG_SIZE),
        (b"", tokens_bytes(VOCAB), ErrorCode.TOKEN_OUT_OF_RANGE),
        (b"", tokens_bytes(2**32 - 1), ErrorCode.TOKEN_OUT_OF_RANGE),
    ],
)
def test_the_verifier_sends_no_wrong_tokens(rows, token_ids, code):
    pair = opened()
    with pytest.raises(LocalProtocolError) as context:
        pair.verifier.context(0, 0, 1, rows, token_ids or None)
    with pytest.raises(LocalProtocolError) as step:
        pair.verifier.step([item(pair, [1], taps=rows, token_ids=token_ids)], 0)
    assert context.value.code is step.value.code is code
    assert (pair.verifier.context_end(0), pair.verifier.slot_state(0)) == (0, SlotState.READY)


@pytest.mark.parametrize(
    ("bodies", "code"),
    [
        ([], ErrorCode.BAD_DESCRIPTOR),
        ([SOME_TAPS], ErrorCode.BAD_DESCRIPTOR),
        ([EMPTY_TAPS, tokens_body(1)], ErrorCode.BAD_DESCRIPTOR),
        ([tokens_body(1, 2)], ErrorCode.BAD_DESCRIPTOR),
        ([tokens_body(VOCAB)], ErrorCode.TOKEN_OUT_OF_RANGE),
        ([tokens_body(2**31)], ErrorCode.TOKEN_OUT_OF_RANGE),
    ],
)
@pytest.mark.parametrize("kind", [Context, Step])
def test_the_drafter_refuses_wrong_bodies_before_the_event(kind, bodies, code):
    pair = opened()
    if kind is Context:
        message = Context(SESSION, 0, 1, tuple(one for one, _ in bodies))
        frame = encode_frame(message, Key(0, 1), [raw for _, raw in bodies])
    else:
        frame = step_frame([item(pair, [1])], *bodies)
    assert pair.up(frame) == []
    assert [event.code for event in pair.settle()] == [code]


def test_taps_of_no_width_do_not_stand_for_tokens():
    pair = opened()
    pair.open(1)
    items = [item(pair, [1]), item(pair, [2], slot=1)]
    (event,) = pair.up(step_frame(items, EMPTY_TAPS, tokens_body(2)))
    assert [one.slot for one in event.items] == [1]
    assert counted(pair.drafter.counters) == {"bad_descriptor": 1}


def test_tokens_do_not_stand_for_taps():
    pair = connect()
    pair.open()
    assert pair.up(step_frame([pair.item()], tokens_body(ANCHOR))) == []
    assert counted(pair.drafter.counters) == {"bad_descriptor": 1}


def test_every_token_arrives_also_after_rounds_without_drafts():
    pair, text = opened(), [3, 4]
    got = [answer(pair, item(pair, text))]
    text += [ANCHOR, DRAFT, DRAFT]
    got.append(answer(pair, item(pair, text, 2, accepted_count=2, commit_token=ANCHOR)))
    text += [ANCHOR, DRAFT, 9, *range(100, 120)]
    got.append(answer(pair, item(pair, text, 30, accepted_count=1, commit_token=9)))
    got.append(answer(pair, item(pair, text, 31)))
    assert b"".join(one.token_ids for one in got) == tokens_bytes(*text)
    assert not any(one.taps for one in got)


@pytest.mark.parametrize(
    ("more", "changes"),
    [
        ([ANCHOR, 5, 6], {"prefix_digest": prefix_digest([3, ANCHOR, 5, 5])}),
        ([ANCHOR + 1], {}),
        ([ANCHOR, DRAFT + 1], {"accepted_count": 1, "commit_token": ANCHOR}),
        ([ANCHOR, DRAFT, 8, 9], {"accepted_count": 1, "commit_token": 9}),
    ],
)
def test_digest_tokens_and_commit_tell_one_story(more, changes):
    pair = opened()
    answer(pair, item(pair, [3]))
    assert pair.step(item(pair, [3, *more], 2, **changes)) == []
    assert counted(pair.drafter.counters) == {"digest_mismatch": 1}


def test_a_batch_in_given_memory_is_the_same_frame():
    frames = []
    for given in (False, True):
        pair = opened()
        for slot in (1, 2):
            pair.open(slot)
        items = [item(pair, [1] * 3000), item(pair, [], slot=1), item(pair, [2, 3], slot=2)]
        frames.append(pair.verifier.step(items, 0, memoryview(bytearray(step_room(items))) if given else None))
        (event,) = pair.up(frames[-1])
        assert [one.token_ids for one in event.items] == [one.token_ids for one in items]
    assert frames[0] == frames[1]


def test_a_retry_has_the_same_tokens():
    pair = opened()
    asked = item(pair, [1])
    (arrived,) = pair.step(asked)
    reply = [bytes(frame) for frame in pair.drafter.reply(arrived, **reply_arrays())]
    assert pair.step(asked) == []
    assert [bytes(frame) for frame in pair.drafter.frames_to_send()] == reply
    with pytest.raises(LocalProtocolError):
        pair.verifier.step([asked.with_token_ids(tokens_bytes(2))], 0)
    assert pair.up(step_frame([asked], tokens_body(2))) == []
    assert counted(pair.drafter.counters) == {"duplicate": 1, "round_key_reused": 1}


def test_digests_start_from_the_scope():
    pair = opened()
    pair.open(1, start_digest=SCOPE)
    assert pair.drafter_events[-1].start_digest == SCOPE
    answer(pair, item(pair, [1, 2], slot=1, start=SCOPE))
    (reset,) = pair.up(pair.verifier.reset(1, Cause.PREEMPTED, 0, b"tenant-2"))
    assert reset.start_digest == b"tenant-2"
    assert pair.step(item(pair, [1, 2], slot=1, start=SCOPE)) == []
    assert counted(pair.drafter.counters) == {"digest_mismatch": 1}
