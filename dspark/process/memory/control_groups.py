"""Finds this process's Linux cgroups, by which Slurm, systemd and containers limit its CPU time and memory."""

from collections.abc import Iterator
from pathlib import Path


def own_groups(controller: str, membership_file: Path, root: Path) -> Iterator[Path]:
    """Yield the folders of this process's cgroups for `controller` and of their ancestors, for cgroups v1 and v2.

    `membership_file` is /proc/self/cgroup. Not all folders exist, because a container sees its own group as the root.
    """
    if not membership_file.exists():
        return
    for line in membership_file.read_text("utf-8").splitlines():
        _, controllers, group = line.split(":", 2)  # cgroups v2 list no controllers
        if not controllers or controller in controllers.split(","):
            for folder in (Path(group), *Path(group).parents):
                # RHEL 7 lists "cpuacct,cpu", but names the folder "cpu,cpuacct". Its symlink "cpu" works there.
                mounts = {controllers, controller} if controllers else {""}
                yield from (root / mount / folder.relative_to("/") for mount in mounts)
