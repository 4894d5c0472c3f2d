"""Conformance cases for wire version 2.1, in which a drafter may read token ids only. Spec: SPEC.md 7.10.

Family TOK is for drafters without taps, and VER for what 2.1 asks of drafters with taps. Without taps, the `tap_*`
fields count tokens. A *digest* is a running hash of the committed tokens, which starts from a *scope*, the salt of the
prefix cache. HELLO's field `compat` holds the model identities that both sides must share.

Each case gives its number, title, requirement, and the bug that it would catch. `harness` plays the verifier.
"""

from collections.abc import Callable
from copy import replace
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
from ..as_verifier.steps import expect_fails_slot, run_round_and_retry
from ..as_verifier.under_test import DrafterHarness
from ..facts import allows_lane
from ..forge import encode_token_ids
from ..judging import expect_equal
from ..record import NO_TAPS, CaseFamily, Level, Role
from ..verdicts import CaseFailed

TOK = CaseFamily("TOK", Role.DRAFTER, (NO_TAPS,))
VER = CaseFamily("VER", Role.DRAFTER)
E = ErrorCode
V2_0 = int(WireVersion.V2_0)
V2_1 = int(WireVersion.V2_1)
_WITH_TAPS = {"tap_layers": [0], "tap_width": 2}
_WITHOUT_TAPS = {"tap_layers": [], "tap_width": 0, "tap_dtype": int(Dtype.BF16)}

Body = tuple[BodyDescriptor, bytes]


def make_hello(harness: DrafterHarness, version: int, **changes: Any) -> Hello:
    """Build a HELLO that offers one version. ``changes`` overrides fields of `compat`, even with invalid values."""
    names = [field.name for field in Compatibility.LAYOUT]
    values = dict(zip(names, harness.facts.compatibility.values(), strict=True)) | changes
    compat = encode_canonical(list(values.values()))
    return harness.handshake.make_hello(wire_versions=(version,), compat=compat, compat_hash=sha256(compat).digest())


def tokens_body(harness: DrafterHarness, *tokens: int) -> Body:
    """Return the descriptor and the bytes of a TOKENS body with these token ids."""
    body = encode_token_ids(tokens)
    return describe(BodyKind.TOKENS, Dtype.INT32, len(tokens), 1, body, harness.negotiated.checksum_kind), body


def _mislabelled_taps_body(harness: DrafterHarness, token: int) -> Body:
    """Return a token id's bytes, falsely described as one row of taps."""
    body = encode_token_ids([token])
    return describe(BodyKind.TAPS, Dtype.BF16, 1, 2, body, harness.negotiated.checksum_kind), body


def expect_context_refused(harness: DrafterHarness, code: ErrorCode, *bodies: Body) -> None:
    """Check that a CONTEXT with these ``bodies`` is refused with ``code``, and fails slot 0."""
    tracked = harness.slots[0]
    key = Key(0, tracked.generation)
    descriptors = tuple(descriptor for descriptor, _ in bodies)
    message = Context(tracked.session, tracked.context_end, descriptors[0].rows, descriptors)
    expect_fails_slot(harness, code, encode_frame(message, key, [raw for _, raw in bodies]), key)


def expect_step_refused(harness: DrafterHarness, code: ErrorCode, item: StepItem, *bodies: Body) -> None:
    """Check that a STEP of ``item`` is refused with ``code``. Any ``bodies`` replace the item's bodies."""
    key = Key(item.slot, item.generation, item.round)
    step = Step((item,), tuple(descriptor for descriptor, _ in bodies))
    frame = encode_frame(step, key, [raw for _, raw in bodies]) if bodies else harness.make.step_frame(item)
    expect_fails_slot(harness, code, frame, key)


@TOK.case(1, "ACCEPT without taps", "REQ-TOK-1", bug="room for taps that never come")
def accept_has_version_2_1(harness: DrafterHarness) -> None:
    accept = harness.connect()
    expect_equal("ACCEPT version and tap row bytes", (V2_1, 0), (accept.wire_version, accept.tap_row_bytes))


@TOK.case(2, "a verifier of 2.0 is rejected", "REQ-TOK-2", bug="tokens in place of taps for a verifier that has none")
def rejects_older_verifier(harness: DrafterHarness) -> None:
    for changes in (_WITH_TAPS, {}):
        harness.expect_reject(make_hello(harness, V2_0, **changes), E.BAD_VERSION)
    harness.connect()


@TOK.case(3, "a verifier of 2.0 is told why", "REQ-TOK-3", bug="a refusal that nobody can act on", level=Level.SHOULD)
def reject_names_version(harness: DrafterHarness) -> None:
    reject = harness.expect_reject(make_hello(harness, V2_0, **_WITH_TAPS), E.BAD_VERSION)
    if not reject.drafter_value.startswith("2.1"):
        raise CaseFailed("a drafter value that begins with 2.1", repr(reject.drafter_value))


@TOK.case(4, "2.1 among others is chosen", "REQ-HEL-15", bug="a drafter that looks at the first version only")
def chooses_version_2_1(harness: DrafterHarness) -> None:
    for versions in ((V2_0, V2_1), (0x0300, V2_1, V2_0)):
        expect_equal("ACCEPT version", V2_1, harness.connect(wire_versions=versions).wire_version)


@TOK.case(5, "a verifier of 2.1 with taps is rejected by name", "REQ-HEL-3", bug="taps that are taken for token ids")
def rejects_verifier_with_taps(harness: DrafterHarness) -> None:
    reject = harness.expect_reject(make_hello(harness, V2_1, **_WITH_TAPS), E.INCOMPATIBLE)
    expect_equal("the field that differs", "tap_layers", reject.field)
    harness.connect()


@TOK.case(6, "no taps in another form", "REQ-TOK-1", bug="two hashes for one drafter")
def rejects_inconsistent_tap_fields(harness: DrafterHarness) -> None:
    for changes in ({"tap_width": 8}, {"tap_dtype": int(Dtype.FP32)}, {"tap_layers": [0]}):
        harness.expect_reject(make_hello(harness, V2_1, **changes), E.BAD_FIELD)
    harness.connect()


@TOK.case(7, "rounds on tokens, with and without rounds between", "REQ-TOK-4", bug="a STEP of at most depth + 1 tokens")
def steps_of_any_length(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    for accept in (0, 2, 5):
        harness.run_round(accept=accept)
    harness.run_round(accept=1, tap_rows=40)
    harness.run_round(accept=None, tap_rows=0)
    harness.run_round(accept=None, tap_rows=3)


@TOK.case(8, "items of one STEP have a body each", "REQ-TOK-4", bug="one body for a whole batch")
def batched_step(harness: DrafterHarness) -> None:
    harness.connect()
    harness.skip_unless(harness.negotiated.max_slots > 2, "three slots")
    for slot in range(3):
        harness.open_slot(slot, prompt_rows=2 + slot)
    items = [harness.make.step_item(slot, tap_rows=rows) for slot, rows in enumerate((3, 0, 17))]
    harness.send_step(*items)
    harness.expect_replies(*items)


@TOK.case(9, "CONTEXT with TAPS", "REQ-TOK-4", bug="hidden states that are taken for token ids")
def context_with_taps(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    expect_context_refused(harness, E.BAD_DESCRIPTOR, _mislabelled_taps_body(harness, 1))
    expect_context_refused(harness, E.BAD_DESCRIPTOR, _mislabelled_taps_body(harness, 1), tokens_body(harness, 1))


@TOK.case(10, "STEP with TAPS", "REQ-TOK-4", bug="hidden states that are taken for token ids")
def step_with_taps(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    item = harness.make.step_item()
    token = harness.make.token_at(harness.slots[0], item.tap_first)
    expect_step_refused(harness, E.BAD_DESCRIPTOR, item, _mislabelled_taps_body(harness, token))


@TOK.case(11, "CONTEXT with an id beyond the vocabulary", "REQ-TOK-5", bug="an embedding that is read out of bounds")
def context_token_out_of_range(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    for token in (harness.facts.compatibility.vocab_size, 2**32 - 1):
        expect_context_refused(harness, E.TOKEN_OUT_OF_RANGE, tokens_body(harness, 0, token, 0))


@TOK.case(12, "STEP with an id beyond the vocabulary", "REQ-TOK-5", bug="an embedding that is read out of bounds")
def step_token_out_of_range(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    for token in (harness.facts.compatibility.vocab_size, 2**32 - 1):
        tracked = harness.slots[0]
        tracked.tokens[tracked.context_end + 2] = token
        expect_step_refused(harness, E.TOKEN_OUT_OF_RANGE, harness.make.step_item(accept=None, tap_rows=4))


@TOK.case(13, "a wrong digest after rounds without drafts", "REQ-TOK-6", bug="a digest that is adopted as in 2.0")
def wrong_digest(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    harness.run_round()
    expect_step_refused(
        harness, E.DIGEST_MISMATCH, harness.make.step_item(accept=None, tap_rows=9, prefix_digest=b"\7" * 8)
    )


@TOK.case(14, "tokens that are not the accepted drafts", "REQ-TOK-6", bug="keys and values of drafts that nobody kept")
def tokens_contradict_drafts(harness: DrafterHarness) -> None:
    """The digest matches the false tokens, so only the drafter's memory of its own drafts can detect them."""
    harness.connect_and_open()
    reply = harness.run_round()
    tracked = harness.slots[0]
    item = harness.make.step_item(accept=1)
    tracked.tokens[tracked.context_end + 1] = (reply.tokens[0] + 1) % harness.facts.compatibility.vocab_size
    false_item = harness.make.step_item(accept=None, tap_rows=2, accepted_count=1, commit_token=item.commit_token)
    expect_step_refused(harness, E.DIGEST_MISMATCH, false_item)


@TOK.case(15, "the same key with other tokens", "REQ-STP-8", bug="a cached reply to another question")
def key_reused_with_other_tokens(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    item = run_round_and_retry(harness)
    other_token = (harness.make.token_at(harness.slots[0], item.tap_first) + 1) % harness.facts.compatibility.vocab_size
    expect_step_refused(harness, E.ROUND_KEY_REUSED, item, tokens_body(harness, other_token))


def _digests_start_from_scope(harness: DrafterHarness, begin: Callable[..., object]) -> None:
    """Give slot 0 a scope through ``begin`` (OPEN or RESET), and require that a digest without the scope is refused."""
    begin(start_digest=b"tenant-1")
    harness.run_round()
    harness.run_round(accept=2)
    unscoped = replace(harness.slots[0], start_digest=bytes(8))
    item = harness.make.step_item()
    expect_step_refused(
        harness, E.DIGEST_MISMATCH, replace(item, prefix_digest=harness.make.digest(unscoped, item.anchor_position))
    )


@TOK.case(16, "digests start from the scope of OPEN", "REQ-SCP-1", bug="a chain that always starts from zeros")
def scope_of_open(harness: DrafterHarness) -> None:
    harness.connect()
    _digests_start_from_scope(harness, harness.open_slot)


@TOK.case(17, "digests start from the scope of RESET", "REQ-SCP-1", bug="a scope that outlives its generation")
def scope_of_reset(harness: DrafterHarness) -> None:
    harness.connect_and_open(start_digest=b"tenant-0")
    harness.run_round()
    _digests_start_from_scope(harness, harness.reset_slot)


@TOK.case(18, "fillers have one count and end the reply", "REQ-FIL-1", bug="drafts that a verifier drops or waits for")
def valid_fillers(harness: DrafterHarness) -> None:
    """Run enough rounds for the drafter to stop early in some. The harness checks the fillers of every reply."""
    harness.connect_and_open()
    for number in range(24):
        harness.run_round(accept=number % 3)


@TOK.case(19, "a filler is chosen before its draw", "REQ-FIL-2", bug="a draw that is taken back when it is unlikely")
def fillers_precede_draw(harness: DrafterHarness) -> None:
    harness.skip_unless(harness.facts.deterministic, "determinism")
    harness.skip_unless(allows_lane(harness.facts, Lane.RATIO), "the ratio lane")
    harness.connect()
    filler_follows: dict[tuple[int, ...], bool] = {}  # by the drafts before a row
    for seed in range(16):
        harness.open_slot(seed=seed, lane=Lane.RATIO)
        reply = harness.run_round()
        for row, confidence in enumerate(reply.confidences):
            is_filler = confidence == 0
            if filler_follows.setdefault(reply.tokens[:row], is_filler) != is_filler:
                raise CaseFailed(f"after equal tokens, row {row} a filler under every seed or none", "under some")
        harness.close_slot()


def _connect_2_1_with_taps(harness: DrafterHarness) -> None:
    """Connect with version 2.1. Skips the case if the drafter speaks only 2.0."""
    harness.skip_unless(harness.facts.compatibility.reads_taps, "drafting from taps")
    answer = harness.handshake.send_hello(make_hello(harness, V2_1))
    harness.skip_unless(not (isinstance(answer, Reject) and answer.code is E.BAD_VERSION), "version 2.1")
    expect_equal("ACCEPT version", V2_1, harness.connect(wire_versions=(V2_0, V2_1)).wire_version)


def _refuses_tokens_without_taps(harness: DrafterHarness) -> None:
    harness.open_slot()
    expect_context_refused(harness, E.BAD_DESCRIPTOR, tokens_body(harness, 1))
    expect_step_refused(harness, E.BAD_DESCRIPTOR, harness.make.step_item(), tokens_body(harness, 1))


def _rounds_with_taps(harness: DrafterHarness) -> None:
    expect_equal("tap row bytes", harness.facts.compatibility.tap_row_bytes, harness.negotiated.tap_row_bytes)
    _digests_start_from_scope(harness, harness.open_slot)


def _rejects_verifier_without_taps(harness: DrafterHarness) -> None:
    reject = harness.expect_reject(make_hello(harness, V2_1, **_WITHOUT_TAPS), E.INCOMPATIBLE)
    expect_equal("the field that differs", "tap_layers", reject.field)
    harness.connect()


def _run_in_2_1(script: Callable[[DrafterHarness], None], harness: DrafterHarness) -> None:
    _connect_2_1_with_taps(harness)
    script(harness)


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
def no_taps_in_2_0(harness: DrafterHarness) -> None:
    harness.skip_unless(not harness.facts.compatibility.reads_tokens, "version 2.0")
    harness.expect_reject(make_hello(harness, V2_0, **_WITHOUT_TAPS), E.BAD_FIELD)
    harness.connect()
