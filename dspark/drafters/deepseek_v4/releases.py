"""Identifies which release of DeepSeek-V4.1 a worker has loaded. The two releases differ only in their weights.

Verifier and worker compare digests, so they agree on the drafter that both name. But if vLLM serves a requantised copy
of the target, only the operator knows which release that was made from, so the worker logs the release. The other
release's drafter causes no error, but has a lower acceptance rate.
"""

import hashlib
from collections.abc import Sequence
from pathlib import Path

SHARD = "model-00044-of-00048.safetensors"
RELEASES = {
    "9a6b39fb88a2510487a8efaef77aa7864e8061f6b62c95a0f010e9dd538f3b05": "deepseek-ai/DeepSeek-V4.1-Flash",
    "3e8ac315c2bcca3e83c5e6e25c5758a75c03732063a6ff0c1b0e24b9ff49f6e6": "deepseek-ai/DeepSeek-V4.1-Flash-1017",
}
"""The releases by the SHA-256 of `SHARD`, which holds the drafter's first layer, at the commits dba1be0a and 1bae0e10.

The digests come from lists that users of each release have published, such as
github.com/ProprietaryLegal/dsv41-native-1017-drafter-sm86.
"""


def described(paths: Sequence[Path]) -> str:
    """Return a log line that says which release the files of a V4.1 drafter belong to."""
    shard = next((path for path in paths if path.name == SHARD), None)
    if shard is None:
        found = "of an unknown release, since it does not lie in DeepSeek's own shards"
    elif release := RELEASES.get(_sha256(shard)):
        found = f"that of {release}"
    else:
        found = f"of neither release that dspark knows, by the SHA-256 of {SHARD}"
    return f"the drafter is {found}: a requantised target must have been made from the same release"


def _sha256(file: Path) -> str:
    """Return a file's SHA-256, from its name in the hub's cache or else by reading it, as loading will do anyway."""
    if (name := file.resolve().name) in RELEASES:
        return name
    with file.open("rb") as opened:
        return hashlib.file_digest(opened, "sha256").hexdigest()
