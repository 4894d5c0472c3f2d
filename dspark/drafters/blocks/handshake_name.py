"""Determines a drafter checkpoint's identity in HELLO, the handshake between a verifier and a worker.

By default the identity consists of digests of the weights and of the draft vocabulary. The field `handshake` in
config.json overrides it, so that a retrained checkpoint can serve verifiers that expect its predecessor.

That is safe because a verifier needs neither the weights nor the draft vocabulary: every proposal carries its
distribution over the target's ids. HELLO compares them only to reveal a misconfigured worker. The tapped layers, the
target and the tokenizer are always compared.
"""

import re
from pathlib import Path
from typing import Any, NamedTuple

from dspark.drafters.blocks.stored_drafter import StoredDrafter
from dspark.models.config import ModelConfigError, read_json
from dspark.models.files.weight_digests import file_digest
from dspark.targets.identity import token_map_hash
from dspark_proto.limits import TEXT_BYTES_MAX

FIELD = "handshake"
_NAME_RULE = re.compile(f"[ -~]{{1,{TEXT_BYTES_MAX}}}"), f"1 to {TEXT_BYTES_MAX} printable ASCII characters"
_HASH_RULE = re.compile("[0-9a-f]{64}"), "64 hex digits"
"""Each rule is a pattern, and its description for an error message."""

_SHIPPED_DIRECTORY = Path(__file__).parents[2] / "checkpoints" / "smollm2-360m-instruct"
_DIGEST_SHIPPED_WITHOUT_FIELD = "da344beba312f72aaff268c88f156c6fc9a1f27ff8895c74a8302a3ab0679279"
"""The digest of release 0.3.0's shipped drafter. That release kept the name in its code, so a copy lacks `FIELD`."""


class HandshakeName(NamedTuple):
    """The two fields of HELLO that say which checkpoint drafts."""

    draft_identity: str
    token_map_hash: bytes


def handshake_name(stored: StoredDrafter, whole_files: bool) -> HandshakeName:
    """Return the checkpoint's name in HELLO. Raises ModelConfigError, which names the file and the field.

    With `whole_files`, the digest covers every byte of the files. A declared name then applies only if the field lists
    it for that digest.
    """
    digest = file_digest(stored.files, whole_files)
    declared = _read_declared_name(stored.directory)
    if declared is None and file_digest(stored.files) == _DIGEST_SHIPPED_WITHOUT_FIELD:
        declared = _read_declared_name(_SHIPPED_DIRECTORY)
    if declared is not None:
        name = declared["whole_files"].get(digest) if whole_files else declared["draft_identity"]
        if name:
            return HandshakeName(name, bytes.fromhex(declared["token_map_hash"]))
    return HandshakeName(digest, token_map_hash(stored.draft_ids))


def _read_declared_name(directory: Path) -> dict[str, Any] | None:
    file = directory / "config.json"
    if (field := read_json(file).get(FIELD)) is None:
        return None
    declared = {"whole_files": {}, **field} if isinstance(field, dict) else {}
    if declared.keys() != {"whole_files", *HandshakeName._fields} or not isinstance(declared["whole_files"], dict):
        raise ModelConfigError(
            f"{file}: {FIELD} must be an object with draft_identity and token_map_hash, as `dspark check` prints them, "
            "and may have an object whole_files"
        )
    for key, value, (pattern, description) in (
        ("draft_identity", declared["draft_identity"], _NAME_RULE),
        ("token_map_hash", declared["token_map_hash"], _HASH_RULE),
        *(("whole_files", name, _NAME_RULE) for name in declared["whole_files"].values()),
    ):
        if not (isinstance(value, str) and pattern.fullmatch(value)):
            raise ModelConfigError(f"{file}: {FIELD}.{key} has {value!r:.100}: give {description}")
    return declared
