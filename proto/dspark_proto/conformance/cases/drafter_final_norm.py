"""Conformance cases (family FIN, "final norm") for drafters such as MTP heads. Spec: SPEC.md 7.11.

Such a drafter reads the target's hidden state after the final norm, and the token id of every position. So each TAPS
body is followed by a TOKENS body. Drafters without taps get the same token ids, and the last cases reuse their scripts
from `drafter_tokens`.

A case has a number, a title, the requirement that it tests, and the `bug` that it would catch.
"""

from dataclasses import replace

from ...prefix import Key
from ...registry import ErrorCode, WireVersion
from ..as_verifier import DrafterUnderTest
from ..forge import flipped, token_bytes_of
from ..judging import same
from ..record import WITH_FINAL_NORM, CaseFamily, Level, Role
from ..verdicts import Unmet
from . import drafter_tokens as tok

FIN = CaseFamily("FIN", Role.DRAFTER, (WITH_FINAL_NORM,))
E = ErrorCode
V2_0 = int(WireVersion.V2_0)
V2_1 = int(WireVersion.V2_1)
V2_2 = int(WireVersion.V2_2)


def _taps_body(t: DrafterUnderTest, rows: int) -> tok.Body:
    taps = t.make.taps(rows)
    return t.make.describe_taps(taps, rows), taps


@FIN.case(1, "ACCEPT with the final norm", "REQ-FIN-1", bug="token ids that count as taps")
def accepted(t: DrafterUnderTest) -> None:
    expected_terms = V2_2, t.facts.compatibility.tap_row_bytes
    for versions in ((V2_2,), (V2_1, V2_2), (0x0300, V2_2, V2_0)):
        accept = t.hello(wire_versions=versions)
        same("ACCEPT version and tap row bytes", expected_terms, (accept.wire_version, accept.tap_row_bytes))


@FIN.case(2, "a verifier of 2.0 or 2.1 is rejected", "REQ-FIN-2", bug="a verifier that sends taps without their tokens")
def older(t: DrafterUnderTest) -> None:
    for version in (V2_0, V2_1):
        t.rejected(tok.offer(t, version), E.BAD_VERSION)
        t.rejected(tok.offer(t, version, tap_layers=[0]), E.BAD_VERSION)
    t.hello()


@FIN.case(3, "an older verifier is told why", "REQ-FIN-3", bug="a refusal that nobody can act on", level=Level.SHOULD)
def told_why(t: DrafterUnderTest) -> None:
    reject = t.rejected(tok.offer(t, V2_0, tap_layers=[0]), E.BAD_VERSION)
    if not reject.drafter_value.startswith("2.2"):
        raise Unmet("a drafter value that begins with 2.2", repr(reject.drafter_value))


@FIN.case(6, "CONTEXT without TAPS and TOKENS in this order", "REQ-FIN-4", bug="a row whose next token is unknown")
def context_bodies(t: DrafterUnderTest) -> None:
    tok.ready(t)
    taps = _taps_body(t, 1)
    tokens = tok.tokens_body(t, 1)
    for bodies in ((taps,), (tokens,), (tokens, taps)):
        tok.context_is_refused(t, E.BAD_DESCRIPTOR, *bodies)


@FIN.case(7, "STEP without TAPS and TOKENS in this order", "REQ-FIN-4", bug="a row whose next token is unknown")
def step_bodies(t: DrafterUnderTest) -> None:
    tok.ready(t)
    taps = _taps_body(t, 1)
    tokens = tok.tokens_body(t, 1)
    for bodies in ((taps,), (tokens,), (tokens, taps), (taps, taps), (taps, tok.tokens_body(t, 1, 1))):
        tok.step_is_refused(t, E.BAD_DESCRIPTOR, t.make.item(accept=None), *bodies)


@FIN.case(8, "CONTEXT with an id beyond the vocabulary", "REQ-FIN-5", bug="an embedding that is read out of bounds")
def context_range(t: DrafterUnderTest) -> None:
    tok.ready(t)
    for token in (t.facts.compatibility.vocab_size, 2**32 - 1):
        tok.context_is_refused(t, E.TOKEN_OUT_OF_RANGE, _taps_body(t, 3), tok.tokens_body(t, 0, token, 0))


@FIN.case(12, "the same key with other tokens", "REQ-STP-8", bug="a retry that is known by its taps alone")
def retry(t: DrafterUnderTest) -> None:
    tok.ready(t)
    item = t.make.item()
    frame = t.step(item)
    first_reply = t.reply(item)
    t.wire.send(frame)
    t.same_bytes(first_reply.frames, t.reply(item).frames)
    other_token = (t.make.token_at(t.slots[0], item.tap_first) + 1) % t.facts.compatibility.vocab_size
    tok.step_is_refused(t, E.ROUND_KEY_REUSED, replace(item, token_ids=token_bytes_of([other_token])))


@FIN.case(13, "STEP with damaged TOKENS", "REQ-CRC-3", bug="a second body that is not checked")
def damaged(t: DrafterUnderTest) -> None:
    tok.ready(t)
    item = t.make.item()
    frame = flipped(t.make.step_frame(item), -64)  # TOKENS is the last body, and is padded to 64 bytes
    t.refuses(E.BAD_BODY_CHECKSUM, frame, Key(0, item.generation, item.round))
    t.is_dead()


# The target may decode without drafts between two rounds, so a STEP can bring any number of positions.
FIN.add(
    4, "rounds, with and without rounds between", "REQ-FIN-4", bug="a STEP of at most depth + 1 rows", script=tok.rounds
)
FIN.add(5, "items of one STEP have two bodies each", "REQ-FIN-4", bug="one TOKENS for a whole batch", script=tok.batch)
FIN.add(
    9,
    "STEP with an id beyond the vocabulary",
    "REQ-FIN-5",
    bug="an embedding that is read out of bounds",
    script=tok.step_range,
)
FIN.add(
    10,
    "a wrong digest after rounds without drafts",
    "REQ-FIN-5",
    bug="a digest that is adopted",
    script=tok.wrong_digest,
)
# The tokens of a STEP must agree with the drafts that the verifier has reported as accepted.
FIN.add(
    11,
    "tokens that are not the accepted drafts",
    "REQ-FIN-5",
    bug="rows of drafts that nobody kept",
    script=tok.other_story,
)
# The scope isolates prefix caches, and seeds the running digest of the committed tokens.
FIN.add(
    14,
    "digests start from the scope of OPEN",
    "REQ-SCP-1",
    bug="a chain that starts from zeros",
    script=tok.scope_of_open,
)
# Fillers pad a chain that has ended early. Each has a one-hot distribution, and no real draft follows one.
FIN.add(
    15, "fillers have one count and end the reply", "REQ-FIN-6", bug="drafts that a verifier drops", script=tok.fillers
)
# Whether a chain ends must be decided before its next draft is sampled, or the output would be biased.
FIN.add(
    16, "a filler is chosen before its draw", "REQ-FIN-6", bug="a draw that is taken back", script=tok.fillers_first
)
FIN.add(
    17,
    "digests start from the scope of RESET",
    "REQ-SCP-1",
    bug="a scope that is never replaced",
    script=tok.scope_of_reset,
)
