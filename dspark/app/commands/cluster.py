"""`dspark launch`, `status`, `logs`, `stop` and `restart`."""

from __future__ import annotations

import json
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from typer import Argument, Option

from dspark import system
from dspark.app import systems
from dspark.app.options.common import DEFAULT_URL, Json
from dspark.errors import UserError

if TYPE_CHECKING:
    from dspark.app.launcher.cluster import Cluster
    from dspark.app.launcher.control import Control

_WHICH = "The cluster's name or file; not needed while only one runs."
Which = Annotated[str | None, Option("--cluster", "-c", help=_WHICH)]
Status = tuple[dict[str, Any], str, bool]
"""The facts, their text, and whether all is well."""


def register(app: typer.Typer) -> None:
    """Add the commands."""
    for command in (launch, status, logs, stop, restart):
        app.command()(command)


def launch(
    context: typer.Context,
    file: Annotated[Path, Argument(help="The cluster file, YAML or JSON.")],
    check: Annotated[
        bool,
        Option("--check", help="Only validate the file, also against the models and files here; no host is contacted."),
    ] = False,
    preflight: Annotated[
        bool, Option("--preflight", help="Only check the hosts: their software, models, keys, memory and ports.")
    ] = False,
    dry_run: Annotated[
        bool, Option("--dry-run", help="Only print the commands, the sbatch script or the manifests.")
    ] = False,
    systemd: Annotated[Path | None, Option(help="Only write systemd units into this folder, by host.")] = None,
    detach: Annotated[
        bool, Option("--detach", "-d", help="Return when the cluster is ready, and leave it running.")
    ] = False,
    backend: Annotated[
        str | None, Option(help="Use this backend instead of the file's: local, ssh, slurm, kubernetes or ray.")
    ] = None,
    in_allocation: Annotated[
        bool, Option("--in-allocation", help="With Slurm, use the nodes of the current job instead of submitting one.")
    ] = False,
) -> None:
    """Start the verifiers and workers of a cluster file, and keep them running.

    The exit code is 2 if the file is wrong, 3 if a host fails its checks (nothing is started then), and 1 if a process
    has failed for good.
    """
    from dspark.app.launcher import cluster_file, kubernetes, manifests, slurm, starting
    from dspark.app.launcher.cluster import BACKENDS

    if backend not in (None, *BACKENDS):
        raise typer.BadParameter(f"use {' or '.join(BACKENDS)}", param_hint="--backend")
    if [check, preflight, dry_run, bool(systemd)].count(True) > 1:
        raise typer.BadParameter("give only one of --check, --preflight, --dry-run and --systemd")
    if check:
        cluster, unchecked = cluster_file.check(context, file, backend)
    else:
        cluster = cluster_file.read(context, file, backend)
    printed = {"slurm": slurm.script, "kubernetes": manifests.text}.get(cluster.backend, starting.dry_run)
    if check:
        printed(cluster)
        roles = sum(len(replica.roles) for replica in cluster.replicas)
        typer.echo(f"{file} is valid: {roles} role(s) on {len(cluster.hosts)} host(s), backend {cluster.backend}")
        if unchecked:
            typer.echo(f"--preflight checks the models and files that are not here: {', '.join(unchecked)}")
    elif dry_run:
        typer.echo(printed(cluster), nl=False)
    elif systemd:
        _write_units(cluster, systemd)
    elif preflight:
        _preflight(cluster, in_allocation)
    elif cluster.backend == "kubernetes":
        raise typer.Exit(kubernetes.launch(cluster, detach))
    else:
        read_again = partial(cluster_file.read, context, cluster.file, cluster.backend)
        raise typer.Exit(starting.launch(cluster, read_again, detach, in_allocation))


def _write_units(cluster: Cluster, folder: Path) -> None:
    from dspark.app.launcher import systemd

    for name, text in systemd.files(cluster).items():
        try:
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_text(text, "utf-8")
        except OSError as error:
            raise UserError(f"--systemd {folder}: {error.strerror}") from None
    typer.echo(
        f"on each host, copy {folder}/HOST/etc to /etc, then run: "
        f"systemd-sysusers && systemctl enable --now dspark-{cluster.name}.target"
    )


def _preflight(cluster: Cluster, in_allocation: bool) -> None:
    import asyncio

    from dspark.app.launcher import kubernetes, slurm, starting, supervisor, tools

    if cluster.backend == "kubernetes":
        kubernetes.check(cluster)
        typer.echo("the API server accepts the manifests")
    elif cluster.backend == "slurm" and not in_allocation:
        tools.run("sbatch", "--test-only", stdin=slurm.script(cluster))
        typer.echo("Slurm accepts the job; its nodes are checked when it starts")
    else:
        result = asyncio.run(supervisor.check_hosts(starting.backend_of(cluster)))
        typer.echo(result.text())
        raise typer.Exit(supervisor.PREFLIGHT_FAILED if result.failed else 0)


def _control(which: str | None) -> Control:
    systems.need_posix("the launcher, which knows clusters by name,")
    from dspark.app.launcher import control, kubernetes

    folder = control.find(which)
    return (kubernetes.KubernetesControl if folder.record()["backend"] == "kubernetes" else control.Control)(folder)


def status(
    which: Annotated[str | None, Argument(help="A cluster's name or file, or the URL of any endpoint.")] = None,
    cluster: Which = None,
    url: Annotated[str | None, Option(help="The URL of a server, however it was started.")] = None,
    watch: Annotated[bool, Option("--watch", "-w", help="Look again every second, until Ctrl-C.")] = False,
    as_json: Json = False,
) -> None:
    """Show a server's workers and their speed, or a cluster's roles and worker pools.

    If you name neither and no cluster runs, it shows the server on this machine's port 8000. The exit code is 0 when
    all is well, else 1.
    """
    url = url or (which if which and ":" in which else None)
    if is_implied := not (url or which or cluster) and not _cluster_is_meant():
        url = DEFAULT_URL
    fetch_status = (
        partial(_server_status, url, show_url=watch or is_implied)
        if url
        else partial(_cluster_status, _control(which or cluster))
    )
    if watch:
        from dspark.app.diagnostics import status_watch

        status_watch.watch(partial(_watched, fetch_status, as_json), in_place=not as_json)
        return
    facts, text, healthy = fetch_status()
    typer.echo(json.dumps(facts, indent=2) if as_json else text)
    raise typer.Exit(0 if healthy else 1)


def _cluster_is_meant() -> bool:
    """Return whether a bare `dspark status` should show a cluster instead of the local server.

    A running server takes precedence over a stopped cluster, but not over a failed one, which the user should see.
    """
    from dspark.app.diagnostics import pool_table

    if not system.IS_POSIX:
        return False
    from dspark.app.launcher import control

    try:
        if control.find(None).record()["state"] != "stopped":
            return True
    except control.NoClusterError:
        return False
    try:
        pool_table.fetch(DEFAULT_URL)
    except UserError:
        return True
    return False


def _server_status(url: str, *, show_url: bool) -> Status:
    from dspark.app.diagnostics import pool_table

    facts = pool_table.fetch(url)
    heading = f"the server at {url}\n" if show_url else ""
    return facts, heading + pool_table.render(facts), pool_table.is_healthy(facts)


def _cluster_status(control: Control) -> Status:
    from dspark.app.launcher.control import status_text

    facts = control.status()
    return facts, status_text(facts), facts["healthy"]


def _watched(fetch_status: Callable[[], Status], as_json: bool) -> str:
    """Return one update for `--watch`. An error is only shown, because the server may be restarting."""
    try:
        facts, text, _ = fetch_status()
    except UserError as error:
        text = str(error)
        facts = {"ready": False, "error": text}
    return json.dumps(facts) if as_json else text


def logs(
    role: Annotated[
        str | None, Argument(help="A group, a pool, one role, or 'launcher'; by default all of them.")
    ] = None,
    follow: Annotated[bool, Option("--follow", "-f", help="Keep printing; Ctrl-C ends only the view.")] = False,
    tail: Annotated[
        int | None, Option("--tail", "-n", min=0, help="Print only this many last lines of each file.")
    ] = None,
    previous: Annotated[bool, Option("--previous", help="Print the output from before the last restart.")] = False,
    cluster: Which = None,
) -> None:
    """Print the output of a cluster's roles."""
    _control(cluster).logs(role, follow, tail, previous)


def stop(which: Annotated[str | None, Argument(help=_WHICH)] = None, cluster: Which = None) -> None:
    """Let a cluster's requests finish, and end all its processes."""
    _control(which or cluster).stop()


def restart(
    role: Annotated[str, Argument(help="A group, a pool, or one of their replicas.")], cluster: Which = None
) -> None:
    """Restart a group, or upgrade a pool one worker at a time.

    The cluster file is read again. A replica that does not come up gets its old settings back.
    """
    _control(cluster).restart(role)
