"""The models' identities: the digests that verifier and worker compare in HELLO before anything is allocated.

Both roles compute them from the same files. Equal digests mean that draft token ids and the taps mean the same thing.
"""

import hashlib

import numpy as np
from numpy.typing import ArrayLike

from dspark.models.text.tokenizer import ChatTokenizer


def tokenizer_hash(tokenizer: ChatTokenizer | bytes) -> bytes:
    """SHA-256 over the byte pieces in id order. A tokenizer that cannot be read comes as the digest of its file."""
    if isinstance(tokenizer, bytes):
        return tokenizer
    return tokenizer.file_digest or tokenizer.pieces_digest


def token_map_hash(draft_ids: ArrayLike) -> bytes:
    """SHA-256 over the target id of every draft id, as little-endian int32."""
    return hashlib.sha256(np.asarray(draft_ids, "<i4").tobytes()).digest()
