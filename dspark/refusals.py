"""A failed handshake in words that both ends log: what differs, and what to do about it."""

from __future__ import annotations

from dataclasses import dataclass

from dspark_proto import ErrorCode
from dspark_proto.negotiation import DRAFTER_NEEDS_2_1, VERIFIER_NEEDS_2_1

PROBE_VOCABULARY = 1
"""`dspark check` opens with this vocabulary size, which no model has, so that a worker can tell it from a verifier."""

NO_ANSWER = "it does not answer HELLO: check that the worker is not stopped, and that both ends name the same scheme"
NO_CONNECTION = "no connection comes about: check the host's name, the address and the firewall"

_REMEDIES = {
    ErrorCode.AUTH_FAILED: "the secret differs: copy the same --secret-file to both",
    ErrorCode.AUTH_REQUIRED: "only the worker has a secret: copy its --secret-file to the verifier",
    ErrorCode.AUTH_UNSUPPORTED: "only one end has a secret: give the same --secret-file to both",
    ErrorCode.BAD_VERSION: "they share no wire version: upgrade the older one, or give the newer one --allow-v1",
    ErrorCode.DRAINING: "the worker is shutting down",
}
_OF_TARGET = ("vocab_size", "target_identity", "tokenizer_hash", "tap_width")
_OF_DRAFTER = ("token_map_hash", "draft_identity", "tap_layers", "tap_dtype", "draft_layout")
_SHOWN = 24


@dataclass(frozen=True, slots=True)
class ModelNames:
    """This end's models as its operator knows them. The wire carries digests only, so each end names its own."""

    target: str = ""
    drafter: str = ""


def explain(code: ErrorCode, field: str, here: str, there: str, names: ModelNames) -> str:
    """The remedy first, then the protocol's code and values in brackets."""
    if code is ErrorCode.BAD_VERSION and (remedy := _without_taps(here, there, names)):
        return f"{remedy} ({code.counter})"
    if code in _REMEDIES:
        return f"{_REMEDIES[code]} ({code.counter})"
    if field in _OF_TARGET:
        remedy = f"its target is not {names.target or 'ours'}: give both the same --target"
    elif field in _OF_DRAFTER:
        remedy = (
            f"its drafter is not {names.drafter or 'ours'}: name the worker's --drafter in the verifier's "
            "--speculative-config or workers file"
        )
    else:
        remedy = "their terms differ: run the same release on both"
    if field.endswith("_identity"):
        remedy += ", and give --digest-whole-files to both or to neither"
    values = f" is {here[:_SHOWN] or 'none'} here, {there[:_SHOWN] or 'none'} there" if here or there else ""
    return f"{remedy} ({code.counter}: {field}{values})"


def _without_taps(here: str, there: str, names: ModelNames) -> str:
    """Why there is no common version when one end drafts without taps; empty when neither does."""
    drafter = names.drafter or "this drafter"
    if here == VERIFIER_NEEDS_2_1:
        return (
            f"{drafter} reads no taps, which needs wire 2.1, and the worker does not speak it: "
            "upgrade the worker, and give both the same drafter"
        )
    if here == DRAFTER_NEEDS_2_1:
        return (
            f"{drafter} reads no taps, which needs wire 2.1, and the verifier asked for {there}: "
            "upgrade the verifier if it is an older release, and give both the same drafter"
        )
    if there.startswith("2.1"):  # REQ-TOK-3: a drafter of another make has words of its own
        return f"its drafter reads no taps and {names.drafter or 'ours'} does: give both the same drafter"
    return ""
