"""Explains a failed handshake between a verifier and a worker, for both logs: what differs, and how to fix it.

The verifier opens with the message HELLO, whose `Compatibility` has digests of its models. The worker answers a
mismatch with REJECT, which names the field and both values (see proto/SPEC.md).

Digests mean nothing to an operator, so the two ends also exchange model names:

1. The worker appends a *remark* to its value in the REJECT: "my target is NAME", or "same target, drafter NAME".
2. If the targets differ, the verifier sends an *introduction*: a second HELLO that carries its own target's name.
"""

from copy import replace
from dataclasses import dataclass
from pathlib import PurePath

from dspark_proto import Compatibility, ErrorCode
from dspark_proto.limits import IN_FLIGHT_MIN, SLOTS_MAX, TEXT_BYTES_MAX
from dspark_proto.negotiation import (
    DRAFTER_NEEDS_2_1,
    DRAFTER_NEEDS_2_2,
    REMARK,
    REMARK_AFTER,
    VERIFIER_NEEDS_2_1,
    VERIFIER_NEEDS_2_2,
    Mismatch,
)
from dspark_proto.transports.mismatch import OTHER_SECRET

PROBE_VOCABULARY = 1
"""`dspark check` opens with this vocabulary size, which no model has, so that a worker can tell it from a verifier."""
PROBE_OFFER = SLOTS_MAX, IN_FLIGHT_MIN
"""The (slots, rounds in flight) in the HELLO of `dspark check`. They identify that probe even when it names real
models, because no verifier offers fewer rounds than slots."""

NO_ANSWER = "it does not answer: check that the worker is not stopped, and that both ends name the same scheme"
NO_CONNECTION = "no connection comes about: check the host's name, the address and the firewall"

_REMEDIES = {
    ErrorCode.AUTH_FAILED: OTHER_SECRET,
    ErrorCode.AUTH_REQUIRED: "only the worker has a secret: copy its --secret-file to the verifier",
    ErrorCode.AUTH_UNSUPPORTED: "only one end has a secret: give the same --secret-file to both",
    ErrorCode.BAD_VERSION: "they share no wire version: upgrade the older one, or give the newer one --allow-v1",
    ErrorCode.DRAINING: "the worker is shutting down",
}
_TARGET_FIELDS = ("vocab_size", "target_identity", "tokenizer_hash", "tap_width")
_DRAFTER_FIELDS = ("token_map_hash", "draft_identity", "tap_layers", "tap_dtype", "draft_layout")
_DRAFTER_REMEDY = "give both the same --drafter"
_SHOWN_DIGEST_CHARS = REMARK_AFTER
_WHOLE_FILES_MARKER = "digest-whole-files:"
"""The marker in a digest that covers every byte of the weights, and not only each file's beginning and end."""
_LINE_PREFIX = "line:"
"""The beginning of a target's identity that is the name of a line of checkpoints, and no digest."""
_LINE_REMEDY = ", or the same --checkpoint-line if they are checkpoints of one model"
_OTHER_TARGET_PREFIX = "my target is "
_SAME_TARGET_PREFIX = "same target, drafter "
_DEFAULT_TARGETS = {
    "eb8b8eec5eb31c264cf417bac821b2d2a81de32f4689b00de204ef31f0d48b8b": "embedded (SmolLM2-135M-Instruct)",
    "e905a1ee9ef0ddaf67c3520f005b2e19ed40653eea7dc25f08b85ad70172c642": "HuggingFaceTB/SmolLM2-360M-Instruct",
}
"""The names of the default targets by their identity, for verifiers that send no `introduction`.

`dspark worker` and `dspark serve` have different defaults.
"""


@dataclass(frozen=True, slots=True)
class ModelNames:
    """This end's models as its operator knows them. HELLO carries digests only."""

    target: str = ""
    drafter: str = ""


def remark(ours: Compatibility, theirs: Compatibility, names: ModelNames) -> str:
    """Return the remark on its target that a worker adds to a REJECT.

    A REJECT names only the first difference, and the drafter is compared before the target. The remark is empty if the
    two ends digest their weights in different ways, because the digests then say nothing.
    """
    if _are_digested_differently(ours.target_identity, theirs.target_identity):
        return ""
    if (ours.target_identity, ours.tokenizer_hash) == (theirs.target_identity, theirs.tokenizer_hash):
        return _SAME_TARGET_PREFIX + "/".join(PurePath(names.drafter).parts[-2:])
    return _OTHER_TARGET_PREFIX + _DEFAULT_TARGETS.get(ours.target_identity, names.target)


def introduction(ours: Compatibility, reject_text: str, names: ModelNames) -> Compatibility | None:
    """Return the introduction that a verifier sends if the worker's REJECT remarks on another target, or else None.

    HELLO has no field for a name, so the name takes the place of the drafter's identity. The worker refuses that HELLO
    too, and can then log the names of both targets.
    """
    if not (names.target and reject_text.partition(REMARK)[2].startswith(_OTHER_TARGET_PREFIX)):
        return None
    name = "".join(letter if " " <= letter <= "~" else "?" for letter in names.target)
    return replace(ours, draft_identity=(_OTHER_TARGET_PREFIX + name)[:TEXT_BYTES_MAX])


def read_introduced_target(theirs: Compatibility) -> str:
    """Return the name of the verifier's target in an `introduction`, or an empty string for any other HELLO."""
    identity = theirs.draft_identity
    return identity.removeprefix(_OTHER_TARGET_PREFIX) if identity.startswith(_OTHER_TARGET_PREFIX) else ""


def explain_to_worker(
    code: ErrorCode, found: Mismatch, names: ModelNames, sent_remark: str, peer_identity: str, peer_name: str
) -> str:
    """Explain for the worker's log why it has refused a verifier.

    `sent_remark` is the worker's `remark`. `peer_identity` and `peer_name` describe the verifier's target, and the name
    is empty if it is unknown.
    """
    if not sent_remark.startswith(_OTHER_TARGET_PREFIX):
        return explain(code, found.field, found.local, found.peer, names, same_target=bool(sent_remark))
    if peer_name == names.target:
        return _explain_other_target(peer_name, names) + _suggest_line(found.field, names)
    peer_target = (
        _DEFAULT_TARGETS.get(peer_identity)
        or peer_name
        or f"another (digest {peer_identity[:_SHOWN_DIGEST_CHARS]}; its log names it)"
    )
    our_target = sent_remark.removeprefix(_OTHER_TARGET_PREFIX)
    remedy = f"give both the same --target{_suggest_line(found.field, names)}"
    return f"its target is {peer_target}, and this worker's is {our_target}: {remedy}"


def explain(code: ErrorCode, field: str, here: str, there: str, names: ModelNames, same_target: bool = False) -> str:
    """Explain a mismatch in `field`, whose values at the two ends are `here` and `there`.

    `here` may end with a `remark`. The error code and the values are shown only if no model name explains the mismatch.
    """
    worker_remark = ""
    if here not in (DRAFTER_NEEDS_2_1, DRAFTER_NEEDS_2_2):
        here, _, worker_remark = here.partition(REMARK)
    if worker_remark.startswith(_OTHER_TARGET_PREFIX):
        return _explain_other_target(worker_remark.removeprefix(_OTHER_TARGET_PREFIX), names) + _suggest_line(
            field, names
        )
    if code is ErrorCode.BAD_VERSION and (remedy := _explain_other_kind(here, there, names)):
        return remedy
    if code in _REMEDIES:
        return _REMEDIES[code]
    if _are_digested_differently(here, there):
        return "only one end has --digest-whole-files: give it to both or to neither"
    if field in _DRAFTER_FIELDS and (worker_remark or same_target):
        return _explain_other_drafter(worker_remark or _SAME_TARGET_PREFIX, names)
    if field in _TARGET_FIELDS:
        remedy = f"its target is not {names.target or 'ours'}: give both the same --target{_suggest_line(field, names)}"
    elif field in _DRAFTER_FIELDS:
        remedy = _explain_other_drafter("", names)
    else:
        remedy = "their terms differ: run the same release on both"
    values = ""
    if here or there:
        values = f" is {here[:_SHOWN_DIGEST_CHARS] or 'none'} here, {there[:_SHOWN_DIGEST_CHARS] or 'none'} there"
    return f"{remedy} ({code.counter}: {field}{values})"


def _are_digested_differently(here: str, there: str) -> bool:
    """Return whether two identities are digests, of which only one covers whole files."""
    if here.startswith(_LINE_PREFIX) or there.startswith(_LINE_PREFIX):
        return False
    return (_WHOLE_FILES_MARKER in here) != (_WHOLE_FILES_MARKER in there)


def _suggest_line(field: str, names: ModelNames) -> str:
    """Return the end of the remedy for two targets, if their first difference may be that of a training step.

    An MTP head is stored with its target, and is compared first.
    """
    is_other_head = field == "draft_identity" and names.drafter.startswith("mtp:")
    return _LINE_REMEDY if field == "target_identity" or is_other_head else ""


def _explain_other_target(peer_target: str, names: ModelNames) -> str:
    if peer_target == names.target:
        return f"both call their target {peer_target}, but the files differ: give both the same files as --target"
    return f"its target is {peer_target}, and ours is {names.target or 'another'}: give both the same --target"


def _explain_other_drafter(worker_remark: str, names: ModelNames) -> str:
    our_drafter = names.drafter or "ours"
    peer_drafter = worker_remark.removeprefix(_SAME_TARGET_PREFIX)
    if worker_remark:
        difference = f"{peer_drafter}, and not {our_drafter}" if peer_drafter else f"not {our_drafter}"
        return f"the target is the same, but its drafter is {difference}: {_DRAFTER_REMEDY}"
    # A worker of an earlier release, or another implementation, does not say whether the targets agree.
    target = names.target or "ours"
    return (
        f"its drafter is not {our_drafter}: see first that its --target is {target} too, and if so, {_DRAFTER_REMEDY}"
    )


def _explain_other_kind(here: str, there: str, names: ModelNames) -> str:
    """Explain a version mismatch that comes from one end's kind of drafter needing protocol 2.1 or 2.2, if any."""
    our_drafter = names.drafter or "ours"
    for needs, kind, other_end in (
        (VERIFIER_NEEDS_2_2, "an MTP head", "worker"),
        (DRAFTER_NEEDS_2_2, "an MTP head", "verifier"),
        (VERIFIER_NEEDS_2_1, "a draft model", "worker"),
        (DRAFTER_NEEDS_2_1, "a draft model", "verifier"),
    ):
        if here == needs:
            return (
                f"{names.drafter or 'our drafter'} is {kind}, and the {other_end} expects another kind of drafter: "
                f"{_DRAFTER_REMEDY}; if they have it, upgrade the {other_end}"
            )
    # `there` begins with the version that the peer needs (REQ-TOK-3 and REQ-FIN-3 in SPEC.md).
    peer_kind = {"2.1": "a draft model", "2.2": "an MTP head"}.get(there[:3])
    return f"its drafter is {peer_kind}, and {our_drafter} is of another kind: {_DRAFTER_REMEDY}" if peer_kind else ""
