"""Computes the digests that verifier and worker compare in their handshake (HELLO), before anything is allocated.

Both compute them from the same files. If they are equal, token ids and hidden states mean the same on both sides.
"""

import hashlib

import numpy as np
from numpy.typing import ArrayLike

from dspark.models.text.tokenizer import ChatTokenizer


def tokenizer_hash(tokenizer: ChatTokenizer | bytes) -> bytes:
    """Return the SHA-256 of all tokens' bytes in id order. For an unreadable tokenizer, pass its file's digest."""
    if isinstance(tokenizer, bytes):
        return tokenizer
    return tokenizer.file_digest or tokenizer.pieces_digest


def token_map_hash(draft_ids: ArrayLike) -> bytes:
    """Return the SHA-256 of a reduced draft vocabulary: the target's id of each draft id, as little-endian int32."""
    return hashlib.sha256(np.asarray(draft_ids, "<i4").tobytes()).digest()
