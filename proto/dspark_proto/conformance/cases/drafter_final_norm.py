"""Conformance cases (family FIN, "final norm") for drafters such as MTP heads. Spec: SPEC.md 7.11.

Such a drafter reads the target's hidden state after the final norm, and the token id of every position. So each body of
hidden states (TAPS) is followed by a TOKENS body. Drafters without taps get the same token ids, and the last cases
reuse their scripts from `drafter_tokens`.

Each case gives its number, title, requirement, and the bug that it would catch. `harness` plays the verifier.
"""

from copy import replace

from ...prefix import Key
from ...registry import ErrorCode, WireVersion
from ..as_verifier.steps import expect_fails_slot, run_round_and_retry
from ..as_verifier.under_test import DrafterHarness
from ..forge import encode_token_ids, flip_bit
from ..judging import expect_equal
from ..record import WITH_FINAL_NORM, CaseFamily, Level, Role
from ..verdicts import CaseFailed
from . import drafter_tokens as shared
from .drafter_tokens import Body, expect_context_refused, expect_step_refused, make_hello, tokens_body

FIN = CaseFamily("FIN", Role.DRAFTER, (WITH_FINAL_NORM,))
E = ErrorCode
V2_0 = int(WireVersion.V2_0)
V2_1 = int(WireVersion.V2_1)
V2_2 = int(WireVersion.V2_2)


def _taps_body(harness: DrafterHarness, rows: int) -> Body:
    taps = harness.make.taps(rows)
    return harness.make.describe_taps(taps, rows), taps


@FIN.case(1, "ACCEPT with the final norm", "REQ-FIN-1", bug="token ids that count as taps")
def accept_has_version_2_2(harness: DrafterHarness) -> None:
    expected_terms = V2_2, harness.facts.compatibility.tap_row_bytes
    for versions in ((V2_2,), (V2_1, V2_2), (0x0300, V2_2, V2_0)):
        accept = harness.connect(wire_versions=versions)
        expect_equal("ACCEPT version and tap row bytes", expected_terms, (accept.wire_version, accept.tap_row_bytes))


@FIN.case(2, "a verifier of 2.0 or 2.1 is rejected", "REQ-FIN-2", bug="a verifier that sends taps without their tokens")
def rejects_older_verifier(harness: DrafterHarness) -> None:
    for version in (V2_0, V2_1):
        harness.expect_reject(make_hello(harness, version), E.BAD_VERSION)
        harness.expect_reject(make_hello(harness, version, tap_layers=[0]), E.BAD_VERSION)
    harness.connect()


@FIN.case(3, "an older verifier is told why", "REQ-FIN-3", bug="a refusal that nobody can act on", level=Level.SHOULD)
def reject_names_version(harness: DrafterHarness) -> None:
    reject = harness.expect_reject(make_hello(harness, V2_0, tap_layers=[0]), E.BAD_VERSION)
    if not reject.drafter_value.startswith("2.2"):
        raise CaseFailed("a drafter value that begins with 2.2", repr(reject.drafter_value))


@FIN.case(6, "CONTEXT without TAPS and TOKENS in this order", "REQ-FIN-4", bug="a row whose next token is unknown")
def context_with_wrong_bodies(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    taps = _taps_body(harness, 1)
    tokens = tokens_body(harness, 1)
    for bodies in ((taps,), (tokens,), (tokens, taps)):
        expect_context_refused(harness, E.BAD_DESCRIPTOR, *bodies)


@FIN.case(7, "STEP without TAPS and TOKENS in this order", "REQ-FIN-4", bug="a row whose next token is unknown")
def step_with_wrong_bodies(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    taps = _taps_body(harness, 1)
    tokens = tokens_body(harness, 1)
    for bodies in ((taps,), (tokens,), (tokens, taps), (taps, taps), (taps, tokens_body(harness, 1, 1))):
        expect_step_refused(harness, E.BAD_DESCRIPTOR, harness.make.step_item(accept=None), *bodies)


@FIN.case(8, "CONTEXT with an id beyond the vocabulary", "REQ-FIN-5", bug="an embedding that is read out of bounds")
def context_token_out_of_range(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    for token in (harness.facts.compatibility.vocab_size, 2**32 - 1):
        expect_context_refused(harness, E.TOKEN_OUT_OF_RANGE, _taps_body(harness, 3), tokens_body(harness, 0, token, 0))


@FIN.case(12, "the same key with other tokens", "REQ-STP-8", bug="a retry that is known by its taps alone")
def key_reused_with_other_tokens(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    item = run_round_and_retry(harness)
    other_token = (harness.make.token_at(harness.slots[0], item.tap_first) + 1) % harness.facts.compatibility.vocab_size
    expect_step_refused(harness, E.ROUND_KEY_REUSED, replace(item, token_ids=encode_token_ids([other_token])))


@FIN.case(13, "STEP with damaged TOKENS", "REQ-CRC-3", bug="a second body that is not checked")
def damaged_tokens_body(harness: DrafterHarness) -> None:
    harness.connect_and_open()
    item = harness.make.step_item()
    frame = flip_bit(harness.make.step_frame(item), -64)  # TOKENS is the last body, and is padded to 64 bytes
    expect_fails_slot(harness, E.BAD_BODY_CHECKSUM, frame, Key(0, item.generation, item.round))


for _number, _title, _requirement, _bug, _script in (
    # The target may decode without drafts between two rounds, so a STEP can bring any number of positions.
    (
        4,
        "rounds, with and without rounds between",
        "REQ-FIN-4",
        "a STEP of at most depth + 1 rows",
        shared.steps_of_any_length,
    ),
    (5, "items of one STEP have two bodies each", "REQ-FIN-4", "one TOKENS for a whole batch", shared.batched_step),
    (
        9,
        "STEP with an id beyond the vocabulary",
        "REQ-FIN-5",
        "an embedding that is read out of bounds",
        shared.step_token_out_of_range,
    ),
    (10, "a wrong digest after rounds without drafts", "REQ-FIN-5", "a digest that is adopted", shared.wrong_digest),
    # The tokens of a STEP must agree with the drafts that the verifier has reported as accepted.
    (
        11,
        "tokens that are not the accepted drafts",
        "REQ-FIN-5",
        "rows of drafts that nobody kept",
        shared.tokens_contradict_drafts,
    ),
    # The scope isolates prefix caches, and seeds the running digest of the committed tokens.
    (14, "digests start from the scope of OPEN", "REQ-SCP-1", "a chain that starts from zeros", shared.scope_of_open),
    (17, "digests start from the scope of RESET", "REQ-SCP-1", "a scope that is never replaced", shared.scope_of_reset),
    # Fillers pad a chain that has ended early. Each has a one-hot distribution, and no real draft follows one.
    (15, "fillers have one count and end the reply", "REQ-FIN-6", "drafts that a verifier drops", shared.valid_fillers),
    # Whether a chain ends must be decided before its next draft is sampled, or the output would be biased.
    (16, "a filler is chosen before its draw", "REQ-FIN-6", "a draw that is taken back", shared.fillers_precede_draw),
):
    FIN.add(_number, _title, _requirement, _bug, _script)
