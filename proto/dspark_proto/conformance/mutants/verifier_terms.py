"""Verifiers with one planted bug each in what the handshake negotiates, which the conformance suite must detect.

- Authentication: after a CHALLENGE, the verifier repeats its HELLO with an HMAC of a shared secret (its proof). The
  drafter's ACCEPT is *sealed* with a proof in return.
- The wire version: version 1 is for greedy requests, and its replies hold only token ids.
- Dense rows, which are draft distributions over the whole vocabulary.

Most mutants filter the frames of a correct verifier, where repairing an invalid frame simulates a missing check.
"""

from collections.abc import Callable
from copy import replace
from functools import partial
from typing import Any

from ...auth import VERIFIER_LABEL, Authentication
from ...frame import Frame, encode_frame
from ...hello import Accept, Challenge, Hello, Reject
from ...limits import AUTH_NONCE_BYTES, AUTH_PROOF_BYTES
from ...messages import Context, Open, Pong, Reset, Row, StepItem
from ...negotiation import Negotiated
from ...registry import ErrorCode, Representation, WireVersion
from ...states import VerifierState
from ..facts import REFERENCE_SECRET, reference_facts, verifier_parameters
from ..filters import (
    Filter,
    FilteredPeer,
    FilterTable,
    drop_if,
    edit_fields,
    edit_step_items,
    make_reference_verifier,
    on_message,
    set_fields,
    try_decode,
)
from ..reference_verifier import ReferenceVerifier
from ..testees import MachineFactory
from .drafter_rare import SmallBufferPeer
from .mutant import MutantTable


class _FaultyAuthentication(Authentication):
    """Accepts invalid proofs, as `kind` names in `_PROOF_BUGS`. `seen` holds the valid proofs of earlier handshakes."""

    kind = ""
    seen: list[bytes]

    def drafter_is_genuine(self, accept: Accept, hello: Hello, drafter_nonce: bytes) -> bool:
        verify = partial(super().drafter_is_genuine, hello=hello, drafter_nonce=drafter_nonce)
        is_valid = verify(accept)
        if is_valid:
            self.seen.append(accept.auth)
        proof = self.sealed(accept, hello, drafter_nonce).auth
        match self.kind:
            case "any-seal":
                return len(accept.auth) == AUTH_PROOF_BYTES
            case "half-seal":
                return accept.auth[:16] == proof[:16]
            case "last-half-seal":
                return accept.auth[16:] == proof[16:]
            case "own-seal":
                return is_valid or accept.auth == self._proof(VERIFIER_LABEL, hello, drafter_nonce)
            case "old-seal":
                return is_valid or accept.auth in self.seen
            case "open-terms":
                return any(verify(replace(accept, max_slots=slots)) for slots in range(1, 9))
            case "unbound":
                other_channel = Authentication(self.secret, self.nonces, binding=b"?")
                return is_valid or other_channel.drafter_is_genuine(accept, hello, drafter_nonce)
        return is_valid


def _make_authenticating(kind: str = "") -> ReferenceVerifier:
    """Return a verifier with a secret and the bug `kind` of `_PROOF_BUGS`, or without a bug by default."""
    facts = reference_facts(REFERENCE_SECRET)
    correct = facts.authentication
    assert correct is not None
    authentication: Authentication = correct
    if kind == "same-nonce":
        authentication = replace(correct, nonces=lambda: bytes(AUTH_NONCE_BYTES))
    elif kind:
        attributes: dict[str, Any] = {"kind": kind, "seen": [], "__slots__": ()}
        subclass = type("FaultyAuthentication", (_FaultyAuthentication,), attributes)
        authentication = subclass(correct.secret, correct.nonces, correct.binding)
    return ReferenceVerifier(replace(verifier_parameters(facts), authentication=authentication))


def _make_lenient(skips_check: Callable[[Any, Accept], bool]) -> ReferenceVerifier:
    """Return a verifier that does not check the proof of an ACCEPT for which `skips_check` holds."""
    verifier = _make_authenticating()
    check_proof = verifier.connection._handshake._check_proof

    def check(accept: Accept) -> None:
        if not skips_check(verifier.connection, accept):
            check_proof(accept)

    verifier.connection._handshake._check_proof = check  # type: ignore[method-assign]
    return verifier


def _is_proof_without_challenge(connection: Any, accept: Accept) -> bool:
    """Return whether ACCEPT came without a CHALLENGE, and has a proof for a nonce of zeros."""
    is_unchallenged = connection.state is VerifierState.HELLO_SENT
    nonce = bytes(AUTH_NONCE_BYTES)
    authentication = connection.parameters.authentication
    return is_unchallenged and bool(authentication.drafter_is_genuine(accept, connection._handshake.hello, nonce))


def _allow_second_challenge(peer: FilteredPeer, frame: Frame) -> None:
    """Rewind the handshake's state, so that a second CHALLENGE is answered too."""
    connection = peer.inner.connection
    if connection.state is VerifierState.PROOF_SENT:
        connection.state = VerifierState.HELLO_SENT


def _repair_serial(peer: FilteredPeer, challenge: Challenge) -> dict[str, Any]:
    return {"serial": peer.inner.connection._handshake.serial}


def _reuse_first_proof(peer: FilteredPeer, hello: Hello) -> dict[str, Any]:
    """Replace the proof of every HELLO with the proof of the first HELLO."""
    if len(hello.auth) <= AUTH_NONCE_BYTES:
        return {}
    first_proof = peer.memory.setdefault("proof", hello.auth[AUTH_NONCE_BYTES:])
    return {"auth": hello.auth[:AUTH_NONCE_BYTES] + first_proof}


def _change_challenged_hello(peer: FilteredPeer, hello: Hello) -> dict[str, Any]:
    """Answer the second handshake's CHALLENGE with a valid proof of another HELLO than the challenged one."""
    connection = peer.inner.connection
    if hello.serial != 2 or len(hello.auth) <= AUTH_NONCE_BYTES:
        return {}
    changed_hello = replace(hello, auth=hello.auth[:AUTH_NONCE_BYTES], heartbeat_ms=hello.heartbeat_ms - 1)
    proven_hello = connection.parameters.authentication.proven(changed_hello, connection._handshake.drafter_nonce)
    return {"auth": proven_hello.auth, "heartbeat_ms": proven_hello.heartbeat_ms}


def _remember_auth_failure(peer: FilteredPeer, frame: Frame[Reject]) -> None:
    peer.memory["auth_failed"] = frame.message.code is ErrorCode.AUTH_FAILED


def _drop_after_auth_failure(peer: FilteredPeer, frame: Frame) -> list[bytes] | None:
    return [] if peer.memory.get("auth_failed") else None


def _answer_without_secret(peer: FilteredPeer, frame: Frame) -> None:
    """Answer a CHALLENGE with a made-up proof, although the verifier has no secret."""
    hello = peer.inner.connection._handshake.hello
    assert isinstance(hello, Hello)
    fake_auth = bytes(AUTH_NONCE_BYTES + AUTH_PROOF_BYTES)
    peer.inject.append(bytes(encode_frame(replace(hello, auth=fake_auth))))


def _repair_version(peer: FilteredPeer, accept: Accept) -> dict[str, Any]:
    """Overwrite the version in ACCEPT with the version that the verifier asked for."""
    return {"wire_version": int(peer.inner.connection._handshake.version)}


def _clear_v1_capabilities(peer: FilteredPeer, accept: Accept) -> dict[str, Any]:
    """Ignore the capabilities of an ACCEPT of version 1."""
    return {"capabilities": 0} if accept.wire_version == WireVersion.V1_0 else {}


class _Downgraded(ReferenceVerifier):
    """A verifier that never tries version 2 again once it has fallen back to version 1."""

    def __init__(self) -> None:
        super().__init__(verifier_parameters(reference_facts()))
        self._lowest_version = self._version

    def start(self, now_ns: int) -> list[bytes]:
        self._lowest_version = self._version = min(self._lowest_version, self._version)
        return super().start(now_ns)


def _add_v1_temperature(peer: FilteredPeer, open_message: Open) -> dict[str, Any]:
    """Ask for a temperature of 1 in an OPEN of version 1."""
    terms: Negotiated | None = peer.inner.connection.negotiated
    return {"draft_temperature_micro": 1_000_000} if terms is not None and terms.tokens_only else {}


def _offer_v2_reply_size(peer: FilteredPeer, hello: Hello) -> dict[str, Any]:
    """Put the reply size of version 2 into a HELLO of version 1."""
    v2_bytes_per_draft = 24
    return {"reply_bytes": hello.max_depth * v2_bytes_per_draft} if WireVersion.V1_0 in hello.wire_versions else {}


def _is_dense(row: Row) -> bool:
    return row.representation is Representation.DENSE


def _overcount_accepted(peer: FilteredPeer, item: StepItem) -> dict[str, Any]:
    """Count one accepted draft too many, from the seventh round of a session on."""
    drafts_per_round = 5
    if item.round <= 6 or item.accepted_count >= drafts_per_round:
        return {}
    return {"accepted_count": item.accepted_count + 1}


def _lower_credit(peer: FilteredPeer, frame: Frame[Pong]) -> None:
    """Let a PONG lower the flow-control limit, which must only ever rise."""
    pong = frame.message
    connection = peer.inner.connection
    is_unsolicited = pong.nonce == 0
    if is_unsolicited and pong.credit_limit < connection._credit.limit:
        connection._credit.limit = pong.credit_limit


def _drop_context_after_reset(peer: FilteredPeer, raw: bytes) -> list[bytes]:
    """Drop the CONTEXT frames that follow a RESET."""
    frame = try_decode(raw)
    if frame is not None and isinstance(frame.message, Reset):
        peer.memory["reset"] = frame.prefix.slot
    refills_reset_slot = (
        frame is not None and isinstance(frame.message, Context) and frame.prefix.slot == peer.memory.get("reset")
    )
    return [] if refills_reset_slot else [raw]


def _verifier_with_secret(incoming: Filter | None = None, outgoing: Filter | None = None) -> MachineFactory:
    return lambda: FilteredPeer(_make_authenticating(), incoming, outgoing)


_PROOF_BUGS = (
    ("any-seal", "does not compare the drafter's proof"),
    ("half-seal", "compares the first half of the drafter's proof"),
    ("last-half-seal", "compares the last half of the drafter's proof"),
    ("own-seal", "treats its own proof as the drafter's"),
    ("old-seal", "accepts proofs of earlier connections"),
    ("open-terms", "accepts a proof for other terms"),
    ("unbound", "accepts a proof that is bound to another sort of link"),
    ("same-nonce", "has one nonce for every HELLO"),
)

MUTANTS_WITH_SECRET: MutantTable = (
    *((name, bug, partial(_make_authenticating, name)) for name, bug in _PROOF_BUGS),
    (
        "optional-seal",
        "accepts an ACCEPT without a proof",
        partial(_make_lenient, lambda connection, accept: not accept.auth),
    ),
    ("unchallenged", "accepts a proof where no CHALLENGE was", partial(_make_lenient, _is_proof_without_challenge)),
    (
        "answers-twice",
        "answers every CHALLENGE",
        _verifier_with_secret(incoming=on_message(Challenge, _allow_second_challenge)),
    ),
    (
        "stale-challenge",
        "does not compare what CHALLENGE echoes",
        _verifier_with_secret(incoming=edit_fields(Challenge, _repair_serial)),
    ),
    (
        "one-proof",
        "has one proof for every HELLO",
        _verifier_with_secret(outgoing=edit_fields(Hello, _reuse_first_proof)),
    ),
    (
        "second-thoughts",
        "proves another HELLO than the challenged one",
        _verifier_with_secret(outgoing=edit_fields(Hello, _change_challenged_hello)),
    ),
    (
        "gives-up",
        "gives up after AUTH_FAILED",
        _verifier_with_secret(
            on_message(Reject, _remember_auth_failure),
            on_message(Hello, _drop_after_auth_failure),
        ),
    ),
)

INCOMING: FilterTable = (
    ("answers-anyway", "answers a CHALLENGE without a secret", on_message(Challenge, _answer_without_secret)),
    ("strips-seals", "ignores a proof in ACCEPT", set_fields(Accept, auth=b"")),
    ("any-version", "does not compare the version of ACCEPT", edit_fields(Accept, _repair_version)),
    ("v1-capabilities", "ignores capabilities in version 1", edit_fields(Accept, _clear_v1_capabilities)),
    # A REJECT with BAD_VERSION makes the verifier fall back to version 1.
    ("v1-eager", "asks for version 1 after any refusal", set_fields(Reject, code=ErrorCode.BAD_VERSION)),
    ("credit-falls", "accepts any total of credit", on_message(Pong, _lower_credit)),
    (
        "dense-in-one",
        "accepts dense rows in one ROW only",
        drop_if(Row, lambda row: _is_dense(row) and row.row_count < row.depth),
    ),
    ("dense-never", "asks for dense rows and takes none", drop_if(Row, _is_dense)),
)

OUTGOING: FilterTable = (
    ("v1-sampled", "asks for sampled drafts in version 1", edit_fields(Open, _add_v1_temperature)),
    ("v1-sizes", "offers reply bytes of version 2 in version 1", edit_fields(Hello, _offer_v2_reply_size)),
    ("miscounts", "counts accepted drafts one too many after a while", edit_step_items(_overcount_accepted)),
    ("bare-resets", "sends no context after RESET", _drop_context_after_reset),
)

MUTANTS: MutantTable = (
    ("v1-for-ever", "stays with version 1", _Downgraded),
    ("small-buffer", "loses frames that arrive at once", partial(SmallBufferPeer, make_reference_verifier)),
)
