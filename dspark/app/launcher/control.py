"""Implements `dspark status`, `logs`, `stop`, `restart` and `apply` for a cluster that `dspark launch` supervises.

These commands reach the launcher only through the cluster's state folder. They read its *record*, the JSON file with
the state of every replica, and leave requests there as files. A *role* is one process of the cluster, such as a rank of
a model server, a draft worker or the router.
"""

import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil

from dspark.app.diagnostics import load_table, pool_table
from dspark.app.instances.log_view import LogView
from dspark.app.instances.registry import state_root
from dspark.app.launcher import protocol, slurm, state, tools, verdict
from dspark.app.launcher.cluster import ClusterSpec
from dspark.errors import CommandFailedExit, UserError
from dspark.process.output.streams import escape_line
from dspark.process.output.tables import as_columns
from dspark_spark.monitoring import speedup_view

ENDED = ("stopped", "failed")
SQUEUE_CACHE_S = 2.0
"""How long an answer of Slurm's `squeue` is reused."""
OLD_RECORD_S = 10.0
"""The age from which a record may be stale. A running launcher renews it several times a second."""
RENEWAL_WAIT_S = 2.0


class NoClusterError(UserError):
    """No cluster, or none of the given name, was ever launched on this machine."""


def list_folders() -> list[state.ClusterFolder]:
    """Return the folders of all clusters that were launched here, the latest last."""
    try:
        files = sorted(state_root().glob("*/run.json"), key=lambda file: file.stat().st_mtime)
    except RuntimeError:  # a user without a home has launched none
        return []
    return [folder for file in files if (folder := state.ClusterFolder(file.parent.name)).record()]


def find(name_or_file: str | None) -> state.ClusterFolder:
    """Return the folder of the cluster with this name or file, or raise UserError.

    By default, that is the running cluster, or else the cluster that ran last.
    """
    folders = list_folders()
    if not folders:
        raise NoClusterError("no cluster was launched here: run `dspark launch FILE`")
    known_names = ", ".join(folder.name for folder in folders)
    if name_or_file:
        path = Path(name_or_file).resolve()
        folders = [
            folder
            for folder in folders
            if folder.name == name_or_file or Path(folder.record()["file"]).resolve() == path
        ]
        if not folders:
            raise NoClusterError(f"no cluster {name_or_file} was launched here: use {known_names}")
    running_folders = [folder for folder in folders if ClusterControl(folder).is_alive()]
    if len(running_folders) > 1:
        running_names = " or ".join(folder.name for folder in running_folders)
        raise UserError(f"several clusters run: choose with --cluster {running_names}")
    return (running_folders or folders)[-1]


class ClusterControl:
    """Inspects and controls one cluster through its state folder."""

    def __init__(self, folder: state.ClusterFolder) -> None:
        self.folder = folder
        self._queued_until_s = 0.0

    def is_alive(self) -> bool:
        """Return whether the cluster's launcher runs, or Slurm or Kubernetes still has the cluster."""
        record = self.folder.record()
        if state.is_locked(self.folder.lock_file):
            return True
        if not record or record["state"] in ENDED:
            return False
        # Not every shared file system shows a lock to other nodes.
        if record.get("job") and time.monotonic() > self._queued_until_s and slurm.is_queued(record["job"]):
            self._queued_until_s = time.monotonic() + SQUEUE_CACHE_S
        return time.monotonic() < self._queued_until_s or record["backend"] == "kubernetes"

    def status(self) -> dict[str, Any]:
        """Return the record with the added field `healthy`. Its state is corrected if the launcher is gone or stale."""
        is_alive = self.is_alive()
        record = self.folder.record()
        if not is_alive and record["state"] not in ENDED:
            why = "its launcher is gone"
            if any(map(state.is_locked, self.folder.path.glob("*.host-lock"))):
                why += ", and processes of it are still alive"
            record |= {"state": "failed", "why": why, "replicas": {}}
        elif is_alive and (why := self._find_stale_reason(record)):
            record |= {"state": "unknown", "why": why, "replicas": {}}
        replicas = record.setdefault("replicas", {}).values()
        _add_pool_names(record["replicas"])
        are_replicas_healthy = all(
            replica["state"] == "running" and pool_table.is_healthy(replica["engine"]) for replica in replicas
        )
        # A replica's `objection` says why it is inconsistent with the others.
        are_routed = all(backend["is_up"] for replica in replicas for backend in replica.get("backends", ()))
        are_consistent = not record.get("differences") and not any(replica.get("objection") for replica in replicas)
        is_healthy = record["state"] == "running" and are_replicas_healthy and are_routed and are_consistent
        return record | {"healthy": is_healthy}

    def _find_stale_reason(self, record: dict[str, Any]) -> str:
        """Return why a live launcher's record may be out of date, or "" if it is current."""
        if self.folder.is_stale():
            return f"its launcher cannot write to {self.folder.path}: make room there"
        if launcher := self._find_paused_launcher():
            remedy = f"continue it with `fg` or `kill -CONT {launcher.pid}`, or end the cluster with `dspark stop`"
            return f"its launcher is paused, so nobody watches the roles: {remedy}"
        if "protocol" in record:  # nobody renews the record of a queued job, which has no launcher yet
            renewed_at_s = self.folder.renewed_at_s()
            age_s = time.time() - renewed_at_s
            if abs(age_s) > OLD_RECORD_S and not self._is_renewed_after(renewed_at_s):
                return f"its launcher (process {record['pid']}) has been silent for {max(age_s, RENEWAL_WAIT_S):.0f} s"
        return ""

    def _is_renewed_after(self, renewed_at_s: float) -> bool:
        """Wait briefly for a renewal, because a record also looks old if a file server's clock is wrong."""
        deadline = time.monotonic() + RENEWAL_WAIT_S
        while self.folder.renewed_at_s() == renewed_at_s:
            if time.monotonic() > deadline:
                return False
            time.sleep(state.POLL_S)
        return True

    def _find_paused_launcher(self) -> psutil.Process | None:
        """Return the launcher's process if it is on this machine, and stopped as by Ctrl-Z."""
        with suppress(psutil.Error, KeyError):
            process = psutil.Process(self.folder.record()["pid"])
            if process.status() == psutil.STATUS_STOPPED:
                # If the launcher is on another machine, its process id belongs to an unrelated process here.
                lock_file = self.folder.lock_file.resolve()
                return process if any(Path(file.path) == lock_file for file in process.open_files()) else None
        return None

    def has_role(self, name: str) -> bool:
        """Return whether `logs` takes this name."""
        roles: dict[str, list[str]] = self.folder.record().get("roles", {})
        return name == state.LAUNCHER or any(name in (role, *aliases) for role, aliases in roles.items())

    def logs(self, role: str | None, follow: bool, last: int | None, previous: bool) -> None:
        """Print the logs of a role, replica or service, or all logs if `role` is None.

        `last` limits the lines of each file. `previous` selects the output from before the last restart.
        """
        roles: dict[str, list[str]] = self.folder.record()["roles"] | {state.LAUNCHER: []}
        selected_roles = [name for name, aliases in roles.items() if role in (None, name, *aliases)]
        if not selected_roles:
            names = {name for known_role, aliases in roles.items() for name in (known_role, *aliases)}
            raise UserError(f"no role is named {role}: use {', '.join(sorted(names))}")
        has_prefix = len(selected_roles) > 1
        files = {self.folder.log(name, previous): f"[{name}] " if has_prefix else "" for name in selected_roles}
        if previous and not any(file.exists() for file in files):
            raise UserError("--previous: there was no attempt before this one")
        view = LogView(files, last)
        if follow:
            view.follow(until=lambda: not self.is_alive())

    def stop(self) -> None:
        """Ask the launcher to stop the cluster, and show its log until it has ended."""
        record = self.folder.record()
        if not self.is_alive():
            print(f"{self.folder.name} does not run")
        elif record["state"] == "queued":
            tools.run("scancel", record["job"])
            self.folder.update(state="stopped")
        else:
            view = self.view()
            deadline_s = time.monotonic() + record["longest_stop_s"]
            self.folder.ask("stop")
            if launcher := self._find_paused_launcher():
                print(f"continuing the paused launcher (process {launcher.pid}), which stops the roles", flush=True)
                with suppress(psutil.NoSuchProcess):
                    launcher.resume()
            with _explain_interrupt(f"{self.folder.name} goes on stopping, and its requests keep their time"):
                view.follow(until=lambda: not self.is_alive() or time.monotonic() > deadline_s)
            if self.is_alive():
                raise CommandFailedExit(f"the launcher (process {record['pid']}) does not answer: kill it")
            if self.folder.record()["state"] != "stopped":
                raise SystemExit(1)

    def abort_rollout(self) -> None:
        """End the rollout that is in progress, and return when it has ended. Raises UserError."""
        self._require_running()
        record = self.folder.record()
        if not record["rollout"]:
            print(f"{self.folder.name} has no rollout in progress")
            return
        view = self.view()
        answer_file = self.folder.ask("abort")
        with _explain_interrupt("the rollout is aborted all the same"):
            view.follow(
                until=lambda: not self.is_alive() or (answer_file.exists() and not self.folder.record().get("rollout"))
            )
        answer_file.unlink(missing_ok=True)
        print("the rollout has ended: replicas that it has finished keep their new settings until the next apply")

    def restart(self, role: str) -> None:
        """Restart a group, a pool or a replica, one replica at a time. Raises UserError."""
        self._roll_out("restart", role)

    def apply(self, cluster: ClusterSpec, dry_run: bool) -> None:
        """Make the running cluster match `cluster`, or only print what that would change. Raises UserError."""
        self._roll_out("plan" if dry_run else "apply", str(cluster.file))
        if not dry_run:
            replicas = self._await_service(cluster)
            verdict.require_service(cluster, _list_serving_services(replicas), replicas)

    def _await_service(self, cluster: ClusterSpec) -> verdict.ReplicaRecords:
        """Return the replicas once the cluster serves, or the restarts that it needs have failed again."""
        deadline_s = time.monotonic() + cluster.deadlines.load_s
        earlier_restarts: dict[str, int] = {}
        has_announced_wait = False
        while True:
            replicas: verdict.ReplicaRecords = self.status()["replicas"]
            unserved = verdict.find_unserved(cluster, _list_serving_services(replicas))
            awaited_names = [
                name
                for name, replica in replicas.items()
                if replica["service"] in unserved
                and _may_come_up(replica, earlier_restarts.setdefault(name, replica["restarts"]))
            ]
            if not awaited_names or time.monotonic() > deadline_s:
                return replicas
            if not has_announced_wait:
                print(f"waiting up to {cluster.deadlines.load_s} s for {', '.join(awaited_names)}", flush=True)
                has_announced_wait = True
            time.sleep(state.POLL_S)

    def _require_running(self) -> None:
        status = self.status()
        if status["state"] == "unknown":
            raise UserError(f"{self.folder.name}: {status['why']}")
        if status["state"] != "running":
            raise UserError(f"{self.folder.name} does not run: see `dspark status`")
        if status.get("protocol") != protocol.VERSION:
            raise UserError(
                f"{self.folder.name} was launched by a release that does not work with this one, so nothing was "
                f"changed: run `dspark stop {self.folder.name}`, and launch it again"
            )

    def _roll_out(self, verb: str, argument: str) -> None:
        """Send a request to the launcher, and show its log until it answers. Raises UserError with its error."""
        self._require_running()
        view = self.view()
        answer_file = self.folder.ask(verb, argument)
        consequence = f"the rollout goes on: `dspark stop --rollout {self.folder.name}` ends it"
        with _explain_interrupt("nothing was changed" if verb == "plan" else consequence):
            view.follow(until=lambda: answer_file.exists() or not self.is_alive())
        error_text = answer_file.read_text("utf-8") if answer_file.exists() else "the cluster ended meanwhile"
        answer_file.unlink(missing_ok=True)
        if error_text:
            raise UserError(error_text)

    def view(self, last: int | None = 0) -> LogView:
        """Return a view of the launcher's log that begins with its `last` lines."""
        return LogView({self.folder.log(state.LAUNCHER): ""}, last)


def _list_serving_services(replicas: verdict.ReplicaRecords) -> set[str]:
    serving = [replica for replica in replicas.values() if replica["state"] == "running" and not replica["objection"]]
    return {replica["service"] for replica in serving}


def _may_come_up(replica: Mapping[str, Any], earlier_restarts: int) -> bool:
    """Return whether a replica is on its way, and no start of it has failed since it had `earlier_restarts`."""
    if replica["restarts"] > earlier_restarts + 1:  # a start can fail between two looks
        return False
    is_about_to_start = replica["state"] == "restarting" and replica["restarts"] == earlier_restarts
    return is_about_to_start or replica["state"] in ("starting", "not ready")


def _add_pool_names(replicas: dict[str, dict[str, Any]]) -> None:
    """Add its `pool` to each worker that a group lists. A group knows its workers only by their addresses."""
    pools = {replica["address"]: replica["service"] for replica in replicas.values()}
    for replica in replicas.values():
        for worker in replica["engine"].get("workers", ()):
            worker["pool"] = pools.get(worker["address"], "")


@contextmanager
def _explain_interrupt(consequence: str) -> Iterator[None]:
    """Print `consequence` if Ctrl-C interrupts the block, since the launcher carries on."""
    try:
        yield
    except KeyboardInterrupt:
        print(f"interrupted: {consequence}", flush=True)
        raise


def status_text(status: dict[str, Any]) -> str:
    """Format the result of `ClusterControl.status` for a terminal."""
    why = status.get("why", "").partition("\n")[0]
    job = f", job {status['job']}" if status.get("job") else ""
    heading = f"{status['name']} ({status['backend']}{job}): {status['state']}"
    if why:
        heading += f": {why}"
    if status.get("endpoint") and status["state"] not in ENDED:
        for url in status.get("endpoints") or [status["endpoint"]]:
            heading += f"\nendpoint: {url}"
    notes = _describe_changes(status) if status["state"] == "running" else []
    silent_hosts = status.get("silent_hosts", {}) if status["replicas"] else {}
    notes += [f"warning: no contact with host {host}: {why}" for host, why in silent_hosts.items()]
    backends = [backend for router in status["replicas"].values() for backend in router.get("backends", ())]
    router_problems = {backend["backend_id"]: backend["problem"] for backend in backends if "problem" in backend}
    for name, replica in status["replicas"].items():
        if problem := replica.get("objection") or router_problems.get(replica.get("backend_id")):
            notes.append(f"warning: {name} gets no requests, because {escape_line(problem)}")
        if replica["why"]:
            failure, *output = replica["why"].splitlines()
            shown_lines = [line for line in output if replica["state"] == "failed" or "dspark: " in line]
            notes.append("\n".join([f"last failure of {name}: {failure}", *shown_lines]))
        if replica["engine"].get("workers"):
            notes.append(f"as {name} sees its pool:\n{pool_table.render(replica['engine'])}")
        else:
            lines = [*speedup_view.describe(replica["engine"]), *pool_table.describe_prefills(replica["engine"])]
            notes += [f"{name}: {line}" for line in (*lines, replica["engine"].get("worker_error")) if line]
    return "\n\n".join(
        filter(None, [heading, _role_table(status["replicas"]), _load_table(status["replicas"]), *notes])
    )


def _role_table(replicas: dict[str, dict[str, Any]]) -> str:
    """Return the table of all roles. It names the models if there are several."""
    models = {name: replica["models"][0] for name, replica in replicas.items() if replica.get("models")}
    has_several_models = len(set(models.values())) > 1
    rows = []
    for name, replica in replicas.items():
        for rank, (role, process) in enumerate(replica["roles"].items()):
            row = {
                "ROLE": role,
                "HOST": process["host"],
                "PID": process["pid"] or "-",
                "STATE": replica["state"],
                "RESTARTS": replica["restarts"],
                "RELEASE": process.get("release") or "-",  # an earlier release's launcher records none
                "ADDRESS": replica["address"] if rank == 0 else "",
            }
            if has_several_models:
                row["MODEL"] = escape_line(models.get(name, "")) if rank == 0 else ""
            rows.append(row)
    return as_columns([list(rows[0]), *(list(row.values()) for row in rows)], str.ljust) if rows else ""


def _describe_changes(status: dict[str, Any]) -> list[str]:
    """Return a line for each inconsistency between the replicas, and for a running or failed rollout."""
    differences = [*status.get("differences", ()), *status.get("intended_differences", ())]
    lines = [f"warning: {difference}" for difference in differences]
    if status.get("rollout"):
        lines.append(f"a rollout is in progress: {status['rollout']}")
    elif status.get("rollout_error"):
        lines.append(f"the last rollout did not finish: {status['rollout_error']}")
    return lines


def _load_table(replicas: dict[str, dict[str, Any]]) -> str:
    """Return the table of the replicas' loads."""
    backends: dict[int, dict[str, Any]] = {}
    for backend in (backend for router in replicas.values() for backend in router.get("backends", ())):
        total = backends.setdefault(backend["backend_id"], {"is_up": True, "open_requests": 0})
        total["is_up"] = total["is_up"] and backend["is_up"]
        total["open_requests"] += backend["open_requests"]
    table = load_table.render(
        load_table.ReplicaLoad(name, replica["engine"].get("load"), backends.get(replica.get("backend_id", -1)))
        for name, replica in replicas.items()
    )
    waiting_requests = sum(router.get("waiting_requests", 0) for router in replicas.values())
    return table + load_table.describe_queue(waiting_requests)
