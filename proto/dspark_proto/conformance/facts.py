"""The `Facts` of the reference peers, and what they bring to HELLO. Other testees have a facts file."""

from hashlib import sha256

from ..facts_file import Facts
from ..hello import Compatibility
from ..limits import FINAL_NORM
from ..negotiation import HelloParameters, spoken_versions
from ..registry import Dtype

DRAFTER_EPOCH = 0xD0
VERIFIER_EPOCH = 0x5E
"""Process epochs of the reference peers."""

REFERENCE_SECRET = bytes(range(32))
"""The shared secret of the reference peers that authenticate."""


def reference_facts(secret: bytes = b"", reads_taps: bool = True, final_norm: bool = False) -> Facts:
    """A small vocabulary, and narrow taps or none. ``final_norm``: that is the only tap."""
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


def drafter_parameters(facts: Facts) -> HelloParameters:
    """What the reference drafter brings to HELLO: version 1 as the facts say, and capabilities for who asks."""
    versions = spoken_versions(facts.compatibility, drafter=True, allow_v1=facts.version_1)
    return facts.parameters(
        DRAFTER_EPOCH, dense_rows=True, bare_tokens=True, versions=versions, authentication=facts.authentication
    )


def verifier_parameters(facts: Facts) -> HelloParameters:
    """What the reference verifier brings to HELLO: version 2 first, with taps version 1 too, and dense rows."""
    versions = spoken_versions(facts.compatibility, drafter=False, allow_v1=True)
    return facts.parameters(VERIFIER_EPOCH, dense_rows=True, versions=versions, authentication=facts.authentication)
