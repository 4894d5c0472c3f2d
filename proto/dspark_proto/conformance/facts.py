"""The `Facts` (model identities and secret) of the harness's reference peers, and their handshake parameters."""

from hashlib import sha256

from ..facts_file import Facts
from ..hello import Compatibility
from ..limits import FINAL_NORM
from ..negotiation import HelloParameters, spoken_versions
from ..registry import Dtype, Lane

DRAFTER_EPOCH = 0xD0
VERIFIER_EPOCH = 0x5E
"""The ids of the reference peers' processes, which real peers draw at random."""

REFERENCE_SECRET = bytes(range(32))
"""The shared secret of the reference peers that authenticate."""


def reference_facts(secret: bytes = b"", reads_taps: bool = True, final_norm: bool = False) -> Facts:
    """Return the facts of an imaginary tiny model, whose drafter reads the hidden states (taps) of three layers.

    Without ``reads_taps`` it reads only tokens. With ``final_norm`` it reads only the output of the final norm.
    """
    layers = (FINAL_NORM,) if final_norm else (2, 14, 26)
    return Facts(
        Compatibility(
            vocab_size=1000,
            token_map_hash=sha256(b"map").digest(),
            draft_identity="reference-draft@1",
            target_identity="reference-target@1",
            tokenizer_hash=sha256(b"tokenizer").digest(),
            tap_layers=layers if reads_taps else (),
            tap_dtype=Dtype.BF16,
            tap_width=8 if reads_taps else 0,
        ),
        deterministic=True,
        secret=secret,
        version_1=reads_taps and not final_norm,
    )


def allows_lane(facts: Facts, lane: Lane) -> bool:
    """Return whether a peer with these facts supports the acceptance rule ``lane``."""
    return bool(facts.compatibility.lanes & 1 << (lane - 1))


def drafter_parameters(facts: Facts) -> HelloParameters:
    """Return the reference drafter's handshake parameters, which offer every capability."""
    versions = spoken_versions(facts.compatibility, drafter=True, allow_v1=facts.version_1)
    return facts.parameters(
        DRAFTER_EPOCH, dense_rows=True, bare_tokens=True, versions=versions, authentication=facts.authentication
    )


def verifier_parameters(facts: Facts) -> HelloParameters:
    """Return the reference verifier's handshake parameters: dense rows and, with layer taps, a version 1 fallback."""
    versions = spoken_versions(facts.compatibility, drafter=False, allow_v1=True)
    return facts.parameters(VERIFIER_EPOCH, dense_rows=True, versions=versions, authentication=facts.authentication)
