"""Conformance cases for wire version 2.1, in which a drafter may read token ids only. Spec: SPEC.md 7.10.

Family TOK is for drafters without *taps* (the target's hidden states), and VER for what 2.1 asks of drafters with
taps. Without taps, the `tap_*` fields count tokens. A *digest* is a running hash of the committed tokens, which starts
from a *scope*, the salt of the prefix cache. A *filler* is a padding row after a drafter has stopped early. `compat`
holds the model identities that both sides must share.

Each case gives its number, title, requirement, and the bug that it would catch. Its script plays the verifier through
`t`.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from hashlib import sha256
from typing import Any

from ...bodies import BodyDescriptor, describe
from ...canonical import encode_canonical
from ...frame import encode_frame
from ...hello import Compatibility, Hello, Reject
from ...messages import Context, Step, StepItem
from ...prefix import Key
from ...registry import BodyKind, Dtype, ErrorCode, Lane, WireVersion
from ..as_verifier import DrafterUnderTest
from ..forge import token_bytes_of
from ..judging import same
from ..record import NO_TAPS, CaseFamily, Level, Role
from ..verdicts import Unmet

TOK = CaseFamily("TOK", Role.DRAFTER, (NO_TAPS,))
VER = CaseFamily("VER", Role.DRAFTER)
E = ErrorCode
V2_0 = int(WireVersion.V2_0)
V2_1 = int(WireVersion.V2_1)
_WITH_TAPS = {"tap_layers": [0], "tap_width": 2}
_WITHOUT_TAPS = {"tap_layers": [], "tap_width": 0, "tap_dtype": int(Dtype.BF16)}

Body = tuple[BodyDescriptor, bytes]


def offer(t: DrafterUnderTest, version: int, **changes: Any) -> Hello:
    """Build a HELLO that offers one version. ``changes`` overrides fields of `compat`, even with invalid values."""
    names = [field.name for field in Compatibility.LAYOUT]
    values = dict(zip(names, t.facts.compatibility.values(), strict=True)) | changes
    compat = encode_canonical(list(values.values()))
    return t.handshake.offer(wire_versions=(version,), compat=compat, compat_hash=sha256(compat).digest())


def tokens_body(t: DrafterUnderTest, *tokens: int) -> Body:
    """Return the descriptor and the bytes of a TOKENS body with these token ids."""
    body = token_bytes_of(tokens)
    return describe(BodyKind.TOKENS, Dtype.INT32, len(tokens), 1, body, t.terms.checksum_kind), body


def _as_taps(t: DrafterUnderTest, token: int) -> Body:
    """Return a token id's bytes, falsely described as one row of taps."""
    body = token_bytes_of([token])
    return describe(BodyKind.TAPS, Dtype.BF16, 1, 2, body, t.terms.checksum_kind), body


def context_is_refused(t: DrafterUnderTest, code: ErrorCode, *bodies: Body) -> None:
    """Check that a CONTEXT with these ``bodies`` is refused with ``code``, and fails slot 0."""
    book = t.slots[0]
    key = Key(0, book.generation)
    descriptors = tuple(descriptor for descriptor, _ in bodies)
    message = Context(book.session, book.end, descriptors[0].rows, descriptors)
    t.refuses(code, encode_frame(message, key, [raw for _, raw in bodies]), key)
    t.is_dead()


def step_is_refused(t: DrafterUnderTest, code: ErrorCode, item: StepItem, *bodies: Body) -> None:
    """Check that a STEP of ``item`` is refused with ``code``. Any ``bodies`` replace the item's bodies."""
    key = Key(item.slot, item.generation, item.round)
    step = Step((item,), tuple(descriptor for descriptor, _ in bodies))
    t.refuses(code, encode_frame(step, key, [raw for _, raw in bodies]) if bodies else t.make.step_frame(item), key)
    t.is_dead()


def ready(t: DrafterUnderTest) -> None:
    """Perform the handshake, and open slot 0 with a prompt."""
    t.hello()
    t.open()


@TOK.case(1, "ACCEPT without taps", "REQ-TOK-1", bug="room for taps that never come")
def accepted(t: DrafterUnderTest) -> None:
    accept = t.hello()
    same("ACCEPT version and tap row bytes", (V2_1, 0), (accept.wire_version, accept.tap_row_bytes))


@TOK.case(2, "a verifier of 2.0 is rejected", "REQ-TOK-2", bug="tokens in place of taps for a verifier that has none")
def older(t: DrafterUnderTest) -> None:
    for changes in (_WITH_TAPS, {}):
        t.rejected(offer(t, V2_0, **changes), E.BAD_VERSION)
    t.hello()


@TOK.case(3, "a verifier of 2.0 is told why", "REQ-TOK-3", bug="a refusal that nobody can act on", level=Level.SHOULD)
def told_why(t: DrafterUnderTest) -> None:
    reject = t.rejected(offer(t, V2_0, **_WITH_TAPS), E.BAD_VERSION)
    if not reject.drafter_value.startswith("2.1"):
        raise Unmet("a drafter value that begins with 2.1", repr(reject.drafter_value))


@TOK.case(4, "2.1 among others is chosen", "REQ-HEL-15", bug="a drafter that looks at the first version only")
def among(t: DrafterUnderTest) -> None:
    for versions in ((V2_0, V2_1), (0x0300, V2_1, V2_0)):
        same("ACCEPT version", V2_1, t.hello(wire_versions=versions).wire_version)


@TOK.case(5, "a verifier of 2.1 with taps is rejected by name", "REQ-HEL-3", bug="taps that are taken for token ids")
def with_taps(t: DrafterUnderTest) -> None:
    same("the field that differs", "tap_layers", t.rejected(offer(t, V2_1, **_WITH_TAPS), E.INCOMPATIBLE).field)
    t.hello()


@TOK.case(6, "no taps in another form", "REQ-TOK-1", bug="two hashes for one drafter")
def one_form(t: DrafterUnderTest) -> None:
    for changes in ({"tap_width": 8}, {"tap_dtype": int(Dtype.FP32)}, {"tap_layers": [0]}):
        t.rejected(offer(t, V2_1, **changes), E.BAD_FIELD)
    t.hello()


@TOK.case(7, "rounds on tokens, with and without rounds between", "REQ-TOK-4", bug="a STEP of at most depth + 1 tokens")
def rounds(t: DrafterUnderTest) -> None:
    ready(t)
    for accept in (0, 2, 5):
        t.round(accept=accept)
    t.round(accept=1, tap_rows=40)
    t.round(accept=None, tap_rows=0)
    t.round(accept=None, tap_rows=3)


@TOK.case(8, "items of one STEP have a body each", "REQ-TOK-4", bug="one body for a whole batch")
def batch(t: DrafterUnderTest) -> None:
    t.hello()
    t.require(t.terms.max_slots > 2, "three slots")
    for slot in range(3):
        t.open(slot, prompt=2 + slot)
    items = [t.make.item(slot, tap_rows=rows) for slot, rows in enumerate((3, 0, 17))]
    t.step(*items)
    t.replies(*items)


@TOK.case(9, "CONTEXT with TAPS", "REQ-TOK-4", bug="hidden states that are taken for token ids")
def context_taps(t: DrafterUnderTest) -> None:
    ready(t)
    context_is_refused(t, E.BAD_DESCRIPTOR, _as_taps(t, 1))
    context_is_refused(t, E.BAD_DESCRIPTOR, _as_taps(t, 1), tokens_body(t, 1))


@TOK.case(10, "STEP with TAPS", "REQ-TOK-4", bug="hidden states that are taken for token ids")
def step_taps(t: DrafterUnderTest) -> None:
    ready(t)
    item = t.make.item()
    step_is_refused(t, E.BAD_DESCRIPTOR, item, _as_taps(t, t.make.token_at(t.slots[0], item.tap_first)))


@TOK.case(11, "CONTEXT with an id beyond the vocabulary", "REQ-TOK-5", bug="an embedding that is read out of bounds")
def context_range(t: DrafterUnderTest) -> None:
    ready(t)
    for token in (t.facts.compatibility.vocab_size, 2**32 - 1):
        context_is_refused(t, E.TOKEN_OUT_OF_RANGE, tokens_body(t, 0, token, 0))


@TOK.case(12, "STEP with an id beyond the vocabulary", "REQ-TOK-5", bug="an embedding that is read out of bounds")
def step_range(t: DrafterUnderTest) -> None:
    ready(t)
    for token in (t.facts.compatibility.vocab_size, 2**32 - 1):
        book = t.slots[0]
        book.tokens[book.end + 2] = token
        step_is_refused(t, E.TOKEN_OUT_OF_RANGE, t.make.item(accept=None, tap_rows=4))


@TOK.case(13, "a wrong digest after rounds without drafts", "REQ-TOK-6", bug="a digest that is adopted as in 2.0")
def wrong_digest(t: DrafterUnderTest) -> None:
    ready(t)
    t.round()
    step_is_refused(t, E.DIGEST_MISMATCH, t.make.item(accept=None, tap_rows=9, prefix_digest=b"\7" * 8))


@TOK.case(14, "tokens that are not the accepted drafts", "REQ-TOK-6", bug="keys and values of drafts that nobody kept")
def other_story(t: DrafterUnderTest) -> None:
    """The digest matches the false tokens, so only the drafter's memory of its own drafts can detect them."""
    ready(t)
    reply = t.round()
    book = t.slots[0]
    item = t.make.item(accept=1)
    book.tokens[book.end + 1] = (reply.tokens[0] + 1) % t.facts.compatibility.vocab_size
    false_item = t.make.item(accept=None, tap_rows=2, accepted_count=1, commit_token=item.commit_token)
    step_is_refused(t, E.DIGEST_MISMATCH, false_item)


@TOK.case(15, "the same key with other tokens", "REQ-STP-8", bug="a cached reply to another question")
def retry(t: DrafterUnderTest) -> None:
    ready(t)
    item = t.make.item()
    frame = t.step(item)
    first_reply = t.reply(item)
    t.wire.send(frame)
    t.same_bytes(first_reply.frames, t.reply(item).frames)
    other_token = (t.make.token_at(t.slots[0], item.tap_first) + 1) % t.facts.compatibility.vocab_size
    step_is_refused(t, E.ROUND_KEY_REUSED, item, tokens_body(t, other_token))


def _digests_start_from_scope(t: DrafterUnderTest, begin: Callable[..., object]) -> None:
    """Give slot 0 a scope through ``begin`` (OPEN or RESET), and require that a digest without the scope is refused."""
    begin(start_digest=b"tenant-1")
    t.round()
    t.round(accept=2)
    unscoped = replace(t.slots[0], start_digest=bytes(8))
    item = t.make.item()
    step_is_refused(t, E.DIGEST_MISMATCH, replace(item, prefix_digest=t.make.digest(unscoped, item.anchor_position)))


@TOK.case(16, "digests start from the scope of OPEN", "REQ-SCP-1", bug="a chain that always starts from zeros")
def scope_of_open(t: DrafterUnderTest) -> None:
    t.hello()
    _digests_start_from_scope(t, t.open)


@TOK.case(17, "digests start from the scope of RESET", "REQ-SCP-1", bug="a scope that outlives its generation")
def scope_of_reset(t: DrafterUnderTest) -> None:
    t.hello()
    t.open(start_digest=b"tenant-0")
    t.round()
    _digests_start_from_scope(t, t.reset)


@TOK.case(18, "fillers have one count and end the reply", "REQ-FIL-1", bug="drafts that a verifier drops or waits for")
def fillers(t: DrafterUnderTest) -> None:
    """Run enough rounds for the drafter to stop early in some. `t.round` checks the fillers of every reply."""
    ready(t)
    for number in range(24):
        t.round(accept=number % 3)


@TOK.case(19, "a filler is chosen before its draw", "REQ-FIL-2", bug="a draw that is taken back when it is unlikely")
def fillers_first(t: DrafterUnderTest) -> None:
    t.require(t.facts.deterministic, "determinism")
    t.require(bool(t.facts.compatibility.lanes & 1 << (Lane.RATIO - 1)), "the ratio lane")
    t.hello()
    is_filler: dict[tuple[int, ...], bool] = {}
    for seed in range(16):
        t.open(seed=seed, lane=Lane.RATIO)
        reply = t.round()
        for row, confidence in enumerate(reply.confidences):
            if is_filler.setdefault(reply.tokens[:row], not confidence) != (not confidence):
                raise Unmet(f"after equal tokens, row {row} a filler under every seed or none", "under some")
        t.close()


def _connect_2_1_with_taps(t: DrafterUnderTest) -> None:
    """Connect with 2.1. Skips the case on a drafter of 2.0 alone."""
    t.require(t.facts.compatibility.reads_taps, "drafting from taps")
    answer = t.handshake.answer_to(offer(t, V2_1))
    t.require(not (isinstance(answer, Reject) and answer.code is E.BAD_VERSION), "version 2.1")
    same("ACCEPT version", V2_1, t.hello(wire_versions=(V2_0, V2_1)).wire_version)


def _refuses_tokens_without_taps(t: DrafterUnderTest) -> None:
    t.open()
    context_is_refused(t, E.BAD_DESCRIPTOR, tokens_body(t, 1))
    step_is_refused(t, E.BAD_DESCRIPTOR, t.make.item(), tokens_body(t, 1))


def _rounds_with_taps(t: DrafterUnderTest) -> None:
    same("tap row bytes", t.facts.compatibility.tap_row_bytes, t.terms.tap_row_bytes)
    _digests_start_from_scope(t, t.open)


def _rejects_verifier_without_taps(t: DrafterUnderTest) -> None:
    same("the field that differs", "tap_layers", t.rejected(offer(t, V2_1, **_WITHOUT_TAPS), E.INCOMPATIBLE).field)
    t.hello()


def _run_in_2_1(script: Callable[[DrafterUnderTest], None], t: DrafterUnderTest) -> None:
    _connect_2_1_with_taps(t)
    script(t)


for _number, _title, _requirement, _bug, _script in (
    (26, "rounds of 2.1 with taps", "REQ-TOK-7", "2.0 where both list 2.1", _rounds_with_taps),
    (
        27,
        "TOKENS in place of the taps that were agreed on",
        "REQ-TOK-7",
        "a body chosen by version",
        _refuses_tokens_without_taps,
    ),
    (
        28,
        "a verifier without taps is rejected by name",
        "REQ-HEL-3",
        "the limits of 2.0 in 2.1",
        _rejects_verifier_without_taps,
    ),
):
    VER.add(_number, _title, _requirement, _bug, partial(_run_in_2_1, _script))


@VER.case(29, "no taps in a HELLO of 2.0", "REQ-TOK-2", bug="the limits of 2.1 in 2.0")
def no_taps_in_2_0(t: DrafterUnderTest) -> None:
    t.require(not t.facts.compatibility.reads_tokens, "version 2.0")
    t.rejected(offer(t, V2_0, **_WITHOUT_TAPS), E.BAD_FIELD)
    t.hello()
