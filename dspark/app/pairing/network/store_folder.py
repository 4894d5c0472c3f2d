"""Locates the folder of pairings. It is apart from `store`, so that a server without pairings need not import that."""

import os
from pathlib import Path

from dspark.process.files.user_folders import user_folder

FOLDER_VARIABLE = "DSPARK_PAIRINGS"


def default_folder() -> Path:
    config_folder = user_folder("config") / "pairings"
    return Path(os.path.expanduser(os.environ.get(FOLDER_VARIABLE) or config_folder))


def is_missing(path: Path) -> bool:
    """Return True only if the system says that `path` does not exist.

    Another error may be transient. It must not count as a revocation, which makes the guest forget its host for good.
    """
    try:
        os.stat(path)
    except OSError as error:
        return isinstance(error, FileNotFoundError | NotADirectoryError)
    return False
