"""Linux's control groups, by which Slurm, systemd and containers hold a process to its share of the host."""

from collections.abc import Iterator
from pathlib import Path


def own_groups(controller: str, membership_file: Path, root: Path) -> Iterator[Path]:
    """Yield the folders of this process's cgroups for `controller` and of their ancestors, for cgroups v1 and v2.

    `membership_file` is /proc/self/cgroup. Not all folders exist, because a container sees its own group as the root.
    """
    for line in membership_file.read_text("utf-8").splitlines() if membership_file.exists() else ():
        _, controllers, group = line.split(":", 2)
        if not controllers or controller in controllers.split(","):
            for folder in (Path(group), *Path(group).parents):
                # Red Hat's 7 says "cpuacct,cpu" for the folder "cpu,cpuacct", to which "cpu" is a link.
                mounts = {controllers, controller} if controllers else {""}
                yield from (root / mount / folder.relative_to("/") for mount in mounts)
