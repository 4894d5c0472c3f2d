"""Version 2.2: token ids beside the tap behind the final norm, and what other peers are told."""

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

from dspark.models import segments
from dspark.process.access.refusals import ModelNames, explain
from dspark_proto import (
    FINAL_NORM,
    Checksum,
    DrafterConnection,
    Dtype,
    ErrorCode,
    Key,
    LocalProtocolError,
    SlotState,
    VerifierConnection,
    WireVersion,
    encode_frame,
    prefix_digest,
    spoken_versions,
)
from dspark_proto.bodies import describe
from dspark_proto.messages import Context, Step
from dspark_proto.registry import BodyKind
from dspark_proto.verifier.rounds import step_room

V2_1, V2_2 = WireVersion.V2_1, WireVersion.V2_2
HEAD = compatibility(tap_layers=(FINAL_NORM,), tap_width=24)
OTHERS = {"taps": compatibility(), "tokens": compatibility(tap_layers=(), tap_width=0)}
DRAFT = 7


def side(epoch, compat=HEAD, *, drafter, **changes):
    return parameters(epoch, compat, versions=spoken_versions(compat, drafter=drafter, allow_v1=True), **changes)


def opened(slots=1, compat=HEAD, **more):
    room = {"max_slots": max(4, slots), "max_in_flight": max(4, slots), **more}
    pair = connect(side(100, compat, drafter=False, **room), side(200, compat, drafter=True, **room))
    for slot in range(slots):
        pair.open(slot)
    return pair


def item(pair, text, round_=1, slot=0, **changes):
    """The item that brings what the drafter lacks of `text`, the tokens before the anchor."""
    new = text[pair.verifier.context_end(slot) :]
    fields = {"token_ids": tokens_bytes(*new), "prefix_digest": prefix_digest(text)}
    return pair.item(round_, slot, tap_rows=len(new), **(fields | changes))


def answer(pair, asked):
    (arrived,) = pair.step(asked)
    (proposal,) = pair.down(*pair.drafter.reply(arrived, **reply_arrays(token=DRAFT)))
    proposal.lease.release()
    return arrived


def tokens_body(*tokens):
    body = tokens_bytes(*tokens)
    return describe(BodyKind.TOKENS, Dtype.INT32, len(tokens), 1, body, Checksum.XXH3_64), body


TAPS = describe(BodyKind.TAPS, Dtype.BF16, 1, 24, taps(1), Checksum.XXH3_64), taps(1)


def step_frame(items, *bodies):
    key = Key(items[0].slot, items[0].generation, items[0].round) if len(items) == 1 else Key()
    return encode_frame(Step(tuple(items), tuple(one for one, _ in bodies)), key, [raw for _, raw in bodies])


def in_words(verifier, drafter):
    """What the operators of a verifier and of a drafter read when the two cannot talk."""
    pair = Pair(
        VerifierConnection(side(100, verifier, drafter=False)), DrafterConnection(side(200, drafter, drafter=True))
    )
    (received,) = pair.up(pair.verifier.hello(0))
    (rejected,) = pair.down(pair.drafter.reject())
    names, found = ModelNames("big", "small"), received.mismatch
    return (
        explain(rejected.code, rejected.field, rejected.local, rejected.peer, names),
        explain(received.code, found.field, found.local, found.peer, names),
    )


def test_the_wire_and_the_engines_have_one_name_for_the_tap():
    assert FINAL_NORM == segments.FINAL_NORM == 65535


@pytest.mark.parametrize("layers", [(FINAL_NORM,), (3, FINAL_NORM)])
def test_the_tap_brings_version_2_2(layers):
    pair = opened(compat=compatibility(tap_layers=layers))
    for terms in (pair.verifier.negotiated, pair.drafter.negotiated):
        assert (terms.version, terms.tap_row_bytes, terms.reads_tokens) == (V2_2, 16 * len(layers), True)


@pytest.mark.parametrize("versions", [(WireVersion.V2_0,), (V2_1, V2_2)])
def test_the_tap_has_no_other_version(versions):
    with pytest.raises(LocalProtocolError, match="V2_2 alone"):
        parameters(1, HEAD, versions=versions)


@pytest.mark.parametrize("other", OTHERS)
def test_a_verifier_with_the_tap_meets_another_drafter(other):
    at_verifier, at_drafter = in_words(HEAD, OTHERS[other])
    assert "small is an MTP head, and the worker expects another kind of drafter" in at_verifier
    assert ("give both the same --drafter" in at_drafter, "bad_version" in at_drafter) == (True, False)


@pytest.mark.parametrize(
    ("other", "said"), [("taps", "its drafter is an MTP head"), ("tokens", "small is a draft model")]
)
def test_another_verifier_meets_a_drafter_with_the_tap(other, said):
    at_verifier, at_drafter = in_words(OTHERS[other], HEAD)
    assert at_verifier.startswith(said)
    assert at_drafter.startswith("small is an MTP head, and the verifier expects another kind of drafter")
    assert at_drafter.endswith("upgrade the verifier")


def test_every_row_comes_with_its_token_also_after_rounds_without_drafts():
    pair, text = opened(), [3, 4, 5]
    got = pair.up(*pair.verifier.context(0, 0, 2, taps(2), tokens_bytes(3, 4)).frames)
    got.append(answer(pair, item(pair, text)))
    text += [ANCHOR, DRAFT, DRAFT]
    got.append(answer(pair, item(pair, text, 2, accepted_count=2, commit_token=ANCHOR)))
    text += [ANCHOR, DRAFT, 9, *range(100, 120)]
    got.append(answer(pair, item(pair, text, 30, accepted_count=1, commit_token=9)))
    got.append(answer(pair, item(pair, text, 31)))
    assert b"".join(one.token_ids for one in got) == tokens_bytes(*text)
    assert b"".join(one.taps for one in got) == taps(len(text))


def test_bare_rows_extend_the_context_and_take_no_credit():
    pair = opened(bare_tokens=True)
    (bare,) = pair.up(*pair.verifier.context(0, 0, 2, b"", tokens_bytes(3, 4)).frames)
    (tapped,) = pair.up(*pair.verifier.context(0, 2, 1, taps(1), tokens_bytes(5)).frames)
    assert [(one.first_position, one.rows, one.credit_rows) for one in (bare, tapped)] == [(0, 2, 0), (2, 1, 1)]


@pytest.mark.parametrize(
    ("rows", "token_ids", "code"),
    [
        (taps(1), b"", ErrorCode.WRONG_SIZE),
        (b"", tokens_bytes(1), ErrorCode.WRONG_SIZE),
        (taps(1), tokens_bytes(1, 2), ErrorCode.WRONG_SIZE),
        (taps(1), tokens_bytes(VOCAB), ErrorCode.TOKEN_OUT_OF_RANGE),
    ],
)
def test_the_verifier_sends_neither_without_the_other(rows, token_ids, code):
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
        ([TAPS], ErrorCode.BAD_DESCRIPTOR),
        ([tokens_body(1)], ErrorCode.BAD_DESCRIPTOR),
        ([tokens_body(1), TAPS], ErrorCode.BAD_DESCRIPTOR),
        ([TAPS, TAPS], ErrorCode.BAD_DESCRIPTOR),
        ([TAPS, tokens_body(1, 2)], ErrorCode.BAD_DESCRIPTOR),
        ([TAPS, tokens_body(VOCAB)], ErrorCode.TOKEN_OUT_OF_RANGE),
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


def test_wrong_tokens_hurt_their_own_item_only():
    pair = opened(2)
    items = [item(pair, [1]), item(pair, [2], slot=1)]
    (event,) = pair.up(step_frame(items, TAPS, tokens_body(2), TAPS, tokens_body(2)))
    assert [one.slot for one in event.items] == [1]
    assert counted(pair.drafter.counters) == {"digest_mismatch": 1}


@pytest.mark.parametrize("given", [False, True])
def test_a_step_has_sixteen_items_with_rows_at_most(given):
    pair = opened(18)
    items = [item(pair, [slot] * slot, slot=slot, taps=taps(slot, slot)) for slot in range(18)]
    out = memoryview(bytearray(step_room(items))) if given else None
    with pytest.raises(LocalProtocolError, match="at most 16 with rows"):
        pair.verifier.step(items, 0, out)
    (event,) = pair.up(pair.verifier.step(items[:17], 0, out))
    assert [(one.taps, one.token_ids) for one in event.items] == [(one.taps, one.token_ids) for one in items[:17]]


@pytest.mark.parametrize("changes", [{"token_ids": tokens_bytes(2)}, {"taps": taps(1, 2)}])
def test_a_retry_has_the_same_taps_and_tokens(changes):
    pair = opened()
    asked, other = item(pair, [1]), item(pair, [1], **changes)
    (arrived,) = pair.step(asked)
    reply = [bytes(frame) for frame in pair.drafter.reply(arrived, **reply_arrays())]
    assert pair.step(asked) == []
    assert [bytes(frame) for frame in pair.drafter.frames_to_send()] == reply
    with pytest.raises(LocalProtocolError):
        pair.verifier.step([other], 0)
    assert pair.up(opened().verifier.step([other], 0)) == []
    assert counted(pair.drafter.counters) == {"duplicate": 1, "round_key_reused": 1}
