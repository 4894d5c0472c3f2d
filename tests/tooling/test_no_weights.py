"""No weights enter git: every clone would carry every version of them for ever."""

import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
WEIGHTS = {".safetensors", ".gguf", ".pt", ".pth", ".ckpt", ".bin", ".onnx", ".npy", ".npz", ".pkl", ".h5"}
FIXTURE_BYTES, ALL_FIXTURES_BYTES, FILE_BYTES = 256 << 10, 4 << 20, 1 << 20
IN_HISTORY = {
    "ad34f40282bfb9d86fb7dfac640df9e61a9509bc",  # the drafter of SmolLM2-135M
    "0eb7c9eaefae4b448354e23a64d5221db3eb6f30",  # the drafter of SmolLM2-360M
    "09f708e8d62d0500bec0820f603bed30c880cfd8",  # its phrases
}
"""Git's ids of the large files that 0.3.0 shipped. They may move; a changed one is a new file. Add none."""


def git(root, *words, text=None):
    return subprocess.run(["git", "-C", root, *words], input=text, capture_output=True, text=True, check=True).stdout


def refused(root):
    """Of the files that are committed or staged, those that must not be."""
    entries = [entry.split("\t", 1) for entry in git(root, "ls-files", "--stage", "-z").split("\0") if entry]
    blobs = {name: facts.split()[1] for facts, name in entries if facts.split()[1] not in IN_HISTORY}
    lines = git(root, "cat-file", "--batch-check=%(objectsize)", text="\n".join(blobs.values()))
    sizes = dict(zip(blobs, map(int, lines.split()), strict=True))
    weights = {name: size for name, size in sizes.items() if WEIGHTS & set(Path(name.lower()).suffixes)}
    room = FIXTURE_BYTES if sum(weights.values()) <= ALL_FIXTURES_BYTES else 0  # or shards would pass one by one
    return [
        name
        for name, size in sizes.items()
        if size > (FILE_BYTES if name not in weights else room if name.startswith("tests/") else 0)
    ]


def test_no_new_weights_or_large_files_are_tracked():
    if not (ROOT / ".git").exists():
        pytest.skip("this is no git checkout")
    assert refused(ROOT) == [], "publish weights under a name that dspark downloads; only tiny ones may lie in tests/"


@pytest.mark.parametrize(
    ("files", "allowed"),
    [
        ({"tests/tiny/model.safetensors": FIXTURE_BYTES, "docs/plot.png": FILE_BYTES}, True),
        ({"tests/tiny/model.safetensors": FIXTURE_BYTES + 1}, False),
        ({"dspark/checkpoints/new/phrases.safetensors.xz": 1}, False),
        ({"dspark/weights under another name": FILE_BYTES + 1}, False),
        ({f"tests/shard-{number}.gguf": FIXTURE_BYTES for number in range(17)}, False),
    ],
)
def test_what_is_refused(tmp_path, files, allowed):
    for name, size in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes(bytes(size))
    git(tmp_path, "init", "--quiet")
    git(tmp_path, "add", "--all", "--force")
    assert refused(tmp_path) == ([] if allowed else sorted(files))
