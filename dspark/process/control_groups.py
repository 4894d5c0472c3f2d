"""Linux's control groups, by which Slurm, systemd and containers hold a process to its share of the host."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path


def own_groups(controller: str, own: Path, root: Path) -> Iterator[Path]:
    """The folders of this process's groups and of all above them, in both versions. Not all of them exist: a container
    sees its own group as the root.
    """
    for line in own.read_text("utf-8").splitlines() if own.exists() else ():
        _, controllers, group = line.split(":", 2)
        if not controllers or controller in controllers.split(","):
            for folder in (Path(group), *Path(group).parents):
                # Red Hat's 7 says "cpuacct,cpu" for the folder "cpu,cpuacct", to which "cpu" is a link.
                yield from (root / name / folder.relative_to("/") for name in {controllers, controllers and controller})
