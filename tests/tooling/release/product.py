"""Says which files are the product, and computes their digest.

Every file in git is part of the product unless `is_product_file` excludes it, so a new folder counts by default.
"""

import hashlib
import subprocess
from pathlib import Path

TEST_FOLDERS = ("tests/", ".ci/", ".github/")
DOCUMENT_FOLDERS = ("docs/",)
DOCUMENTS = ("README.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md", "dspark/native/step/README.md")
"""Other Markdown files count. Those of the checkpoints and of the page's libraries ship as package data, and
`tests.lab.standard` reads `proto/SPEC.md`."""

DIGEST_HEX_DIGITS = 8


def is_product_file(path: str) -> bool:
    return path not in DOCUMENTS and not path.startswith(TEST_FOLDERS + DOCUMENT_FOLDERS)


def compute_digest(root: Path, commit: str) -> str:
    """Return a digest of the names, modes and contents of the product's files in `commit`.

    It does not depend on the history, so it is the same in a shallow clone and after a rebase.
    """
    digest = hashlib.sha256()
    for entry in run_git(root, "ls-tree", "-r", "-z", commit).split("\0")[:-1]:
        _mode_and_hash, _, path = entry.partition("\t")
        if is_product_file(path):
            digest.update(f"{entry}\0".encode())
    return digest.hexdigest()[:DIGEST_HEX_DIGITS]


def list_uncommitted_paths(root: Path) -> list[str]:
    """Return the paths that are changed, deleted or new. A moved file appears under both of its names."""
    entries = run_git(root, "status", "--porcelain", "-z", "--no-renames", "--untracked-files=all").split("\0")[:-1]
    return [entry[len("XY ") :] for entry in entries]


def describe_changes(root: Path, commit: str) -> str:
    """Return the uncommitted paths, and a diff of the tracked files against `commit`. It is empty without changes."""
    return run_git(root, "status", "--porcelain", "--untracked-files=all") + run_git(root, "diff", "--no-color", commit)


def is_strict_ancestor(root: Path, earlier: str, later: str) -> bool:
    """Say whether `later` descends from another commit `earlier`. The answer is no if this clone lacks either."""
    command = ["git", "merge-base", "--is-ancestor", earlier, later]
    return earlier != later and subprocess.run(command, cwd=root, capture_output=True, check=False).returncode == 0


def run_git(root: Path, *arguments: str) -> str:
    # In the terminal's session, a Ctrl-C would end git, and lose the result that is about to be saved.
    output = subprocess.check_output(["git", "--no-optional-locks", *arguments], cwd=root, start_new_session=True)
    return output.decode(errors="backslashreplace")
