"""Starts the supervisor of `dspark launch`: in this process, in a detached process, or in a Slurm job.

The *supervisor* starts, watches and restarts the cluster's processes (*roles*). It writes only to the cluster's state
folder: logs, and a JSON *record* of the cluster's state. The terminal shows its progress by following those files.
"""

import asyncio
import os
import shlex
import signal
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from dspark.app.instances.log_view import LogView
from dspark.app.launcher import slurm, state, tools
from dspark.app.launcher.awake_clock import AwakeClock
from dspark.app.launcher.backends import LaunchBackend, SshBackend
from dspark.app.launcher.cluster import ClusterSpec
from dspark.app.launcher.control import ClusterControl
from dspark.app.launcher.role_commands import ClusterLayout, HostSite
from dspark.app.launcher.supervisor import FAILED, ClusterSupervisor


def backend_of(cluster: ClusterSpec) -> LaunchBackend:
    """Return the launch backend that a cluster names. Kubernetes has none, since it needs no supervisor."""
    if cluster.backend == "ray":
        from dspark.app.launcher.ray_backend import RayBackend

        return RayBackend(cluster)
    return {"local": LaunchBackend, "ssh": SshBackend, "slurm": slurm.SlurmBackend}[cluster.backend](cluster)


def dry_run(cluster: ClusterSpec) -> str:
    """Return the command line of every role, with placeholders for what only the hosts can tell."""
    sites = {name: HostSite(host.address or f"ADDRESS-OF-{name}", "STATE") for name, host in cluster.hosts.items()}
    layout = ClusterLayout(cluster, sites, {replica.name: replica.ports for replica in cluster.replicas})
    lines = ["# Preflight fills in addresses, the state folder, ports that are 0, and shares of cores and GPUs."]
    for replica in cluster.replicas:
        for rank, (role, host) in enumerate(replica.roles.items()):
            command = layout.command(replica, rank)
            variables = [f"{name}={shlex.quote(value)}" for name, value in command.env.items()]
            lines += ["", f"# {role} on {host}", " ".join([*variables, shlex.join(command.argv)])]
    return "\n".join(lines) + "\n"


def begin_record(cluster: ClusterSpec, folder: state.ClusterFolder, **fields: object) -> None:
    """Rotate the logs of an earlier launch, and write the new cluster's first record."""
    roles = {role: [replica.name, replica.service.name] for replica in cluster.replicas for role in replica.roles}
    for role in (*roles, state.LAUNCHER):
        with suppress(OSError):  # writing the record says what is wrong with the folder
            folder.rotate(role)
    folder.write(
        name=cluster.name,
        file=str(cluster.file),
        backend=cluster.backend,
        roles=roles,
        longest_stop_s=cluster.deadlines.longest_stop_s,
        **{"state": "starting", "pid": os.getpid(), **fields},
    )


def launch(cluster: ClusterSpec, read_file: Callable[[Path], ClusterSpec], detach: bool, in_allocation: bool) -> int:
    """Launch the cluster, and return the command's exit code.

    `read_file` reads the cluster file again, for `apply` and `restart`. `in_allocation` uses the current Slurm job.
    """
    folder = state.ClusterFolder(cluster.name)
    backend = backend_of(cluster)
    job = os.environ.get("SLURM_JOB_ID") if in_allocation else None
    is_submitted_job = job and job == folder.record().get("job")  # this is the job that an earlier `launch` submitted
    if not is_submitted_job and ClusterControl(folder).is_alive():
        raise folder.runs_already()
    with folder.claim():
        print(f"launching {cluster.name}; Ctrl-C stops all of it; logs are in {folder.path}", flush=True)
        if cluster.backend == "slurm" and not in_allocation:
            begin_record(cluster, folder, state="queued", job=slurm.submit(cluster, folder))
        else:
            begin_record(cluster, folder, job=job)
            if not detach:
                return _supervise_here(ClusterSupervisor(backend, folder, read_file), folder)
            if os.fork() == 0:
                _detach_from_terminal(folder)
                return asyncio.run(ClusterSupervisor(backend, folder, read_file).run(), loop_factory=_AwakeLoop)
    if (record := folder.record())["state"] == "queued":
        tools.run("scontrol", "release", record["job"])
        print(f"submitted as job {record['job']}; Slurm's own output goes to slurm.out there", flush=True)
    return _follow_supervisor(ClusterControl(folder), detach)


class _AwakeLoop(asyncio.SelectorEventLoop):
    """An event loop in which no timeout expires while the process is suspended. Frequent polls advance its clock."""

    def __init__(self) -> None:
        self._awake_clock = AwakeClock()
        super().__init__()

    def time(self) -> float:
        return self._awake_clock.now_s()


def _supervise_here(supervisor: ClusterSupervisor, folder: state.ClusterFolder) -> int:
    # After Ctrl-Z, `dspark stop` continues this process in the background, where `stty tostop` would stop it again.
    signal.signal(signal.SIGTTOU, signal.SIG_IGN)
    has_ended = threading.Event()

    def show() -> None:
        with suppress(OSError):  # the terminal is gone
            _view_all_logs(folder).follow(until=has_ended.is_set)

    thread = threading.Thread(target=show, daemon=True)
    thread.start()
    try:
        return asyncio.run(supervisor.run(), loop_factory=_AwakeLoop)
    finally:
        has_ended.set()
        thread.join()


def _view_all_logs(folder: state.ClusterFolder) -> LogView:
    prefix_by_log = {folder.log(role): f"[{role}] " for role in folder.record()["roles"]}
    return LogView(prefix_by_log | {folder.log(state.LAUNCHER): ""})


def _detach_from_terminal(folder: state.ClusterFolder) -> None:
    os.setsid()
    with open(os.devnull, "rb") as null_input, folder.log(state.LAUNCHER).open("ab") as log:
        for file, stream in ((null_input, sys.stdin), (log, sys.stdout), (log, sys.stderr)):
            os.dup2(file.fileno(), stream.fileno())
    folder.update(pid=os.getpid())


def _follow_supervisor(control: ClusterControl, detach: bool) -> int:
    """Print the log of a supervisor that runs elsewhere, until it ends or, with `detach`, until it is ready."""
    folder = control.folder
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        view = control.view(last=None) if detach else _view_all_logs(folder)
        view.follow(until=lambda: (detach and folder.record().get("state") == "running") or not control.is_alive())
    except KeyboardInterrupt:
        control.stop()
    status = control.status()
    if status["state"] == "running":
        print(f"it keeps running: see `dspark status`, `dspark logs -f`, `dspark stop {folder.name}`")
    elif status["state"] == "failed" and not status.get("code"):
        print(f"dspark: {folder.name}: {status['why']}: look in {folder.path}", file=sys.stderr)
        return FAILED
    return int(status.get("code", 0))
