"""Keeps a command from overwriting the user's files in a folder that it is told to write into."""

import os
from collections.abc import Iterable
from pathlib import Path

from dspark.errors import UserError


def refuse_to_overwrite(option: str, folder: Path, names: Iterable[str]) -> None:
    """Raise UserError if `folder` has any of the `names` that the command would write.

    Call it for a folder that shows no earlier run of the command. The user has named the folder, but not these files.
    """
    if existing := [name for name in names if os.path.lexists(folder / name)]:
        raise UserError(
            f"{option} {folder}: it holds no earlier run of this command, and a new one would overwrite "
            f"{', '.join(existing)}: name another folder"
        )
