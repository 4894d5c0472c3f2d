"""Who the models are: the digests that verifier and worker compare in HELLO before anything is allocated.

Both roles build the same `Compatibility` from the same files: the target (identity, vocabulary, tokenizer) and the
drafter checkpoint (identity, token map, taps). Equal digests mean that q's global ids and the taps mean the same thing.
"""

from __future__ import annotations

import hashlib
import struct
from pathlib import Path

from dspark.foreign_drafter import ForeignDrafter
from dspark.models.drafters.drafter_config import DrafterConfig
from dspark.models.drafters.stored_drafter import StoredDrafter
from dspark.models.files.source import file_digest
from dspark.models.outline import TargetOutline
from dspark.models.text.tokenizer import ChatTokenizer
from dspark_proto import Compatibility, Dtype


def tokenizer_hash(tokenizer: ChatTokenizer | bytes) -> bytes:
    """SHA-256 over the byte pieces in id order. A tokenizer that cannot be read comes as the digest of its file."""
    if isinstance(tokenizer, bytes):
        return tokenizer
    digest = hashlib.sha256()
    for piece in tokenizer.pieces:
        digest.update(struct.pack("<I", len(piece)) + piece)
    return digest.digest()


def token_map_hash(directory: Path) -> bytes:
    """SHA-256 over the target id of every draft id, as little-endian int32."""
    ids = StoredDrafter(directory).draft_ids
    return hashlib.sha256(ids.astype("<i4").tobytes()).digest()


def compatibility(
    source: TargetOutline, tokenizer: ChatTokenizer | bytes, directory: Path, config: DrafterConfig | ForeignDrafter
) -> Compatibility:
    """Everything that must be equal on both sides of the wire. Raises ModelConfigError for an unreadable checkpoint."""
    if isinstance(config, ForeignDrafter):
        return config.compatibility(source.identity(), tokenizer_hash(tokenizer))
    return Compatibility(
        vocab_size=config.vocab_size,
        token_map_hash=token_map_hash(directory),
        draft_identity=file_digest(StoredDrafter(directory).files, source.digest_whole_files),
        target_identity=source.identity(),
        tokenizer_hash=tokenizer_hash(tokenizer),
        tap_layers=config.target_layer_ids,
        tap_dtype=Dtype.BF16,
        tap_width=config.tap_size,
    )
