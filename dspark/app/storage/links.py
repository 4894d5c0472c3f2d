"""Finds what symbolic links depend on, such as those that a deduplicating tool leaves in the hub's cache."""

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from dspark.app.storage.items import real_path, scan


def find_targets(paths: Iterable[Path]) -> set[Path]:
    """Return everything without which one of the links among `paths` would break.

    That is each further link on the way, the file at its end, and all the contents of a folder at its end.
    """
    targets: set[Path] = set()
    pending = list(filter(os.path.islink, paths))
    while pending:
        link = pending.pop()
        with suppress(OSError):  # it has just been deleted
            target = link.parent / link.readlink()
            next_path = target if os.path.islink(target) else real_path(target)
            new_targets = scan(next_path).keys() - targets
            pending.extend(filter(os.path.islink, new_targets))
            targets |= new_targets
            # The path may also lead through folders that are links.
            targets |= {real_path(folder.parent) / folder.name for folder in filter(os.path.islink, target.parents)}
    return targets
