"""Implements `dspark launch`, `apply` and `restart` for clusters, and `status`, `logs` and `stop` also for servers.

A *cluster* is the set of processes that a cluster file describes, on one or more hosts. Its *launcher* starts and
restarts them. A *role* is one process of a replica. A *server* is a plain `dspark serve`. `which` is the user's name
for a server or a cluster.
"""

import json
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from typer import Argument, Option

from dspark import system
from dspark.app import systems
from dspark.app.instances import control as servers
from dspark.app.instances import registry
from dspark.errors import UserError
from dspark.startup.settings.common import DEFAULT_URL, Json

if TYPE_CHECKING:
    from dspark.app.launcher.cluster import ClusterSpec
    from dspark.app.launcher.control import ClusterControl

_CLUSTER_HELP = "The cluster's name or file; not needed while only one runs."
ClusterOption = Annotated[str | None, Option("--cluster", "-c", help=_CLUSTER_HELP)]
Status = tuple[dict[str, Any], str, bool]
"""A status as JSON, the same as text, and whether all is well."""


def register(app: typer.Typer) -> None:
    for command in (launch, apply, status, logs, stop, restart):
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
    from dspark.app.launcher import cluster_file, consistency, slurm, starting
    from dspark.app.launcher.cluster import BACKENDS
    from dspark.app.launcher.kubernetes import manifests
    from dspark.app.launcher.kubernetes import verbs as kubernetes

    if backend not in (None, *BACKENDS):
        raise typer.BadParameter(f"use {' or '.join(BACKENDS)}", param_hint="--backend")
    if [check, preflight, dry_run, bool(systemd)].count(True) > 1:
        raise typer.BadParameter("give only one of --check, --preflight, --dry-run and --systemd")
    if check:
        cluster, unchecked_files = cluster_file.check(context, file, backend)
    else:
        cluster = cluster_file.read_to_run(context, file, backend)
    render_dry_run = {"slurm": slurm.script, "kubernetes": manifests.text}.get(cluster.backend, starting.dry_run)
    if check:
        render_dry_run(cluster)  # only to raise its errors
        _warn(consistency.describe_inconsistent_groups(cluster))
        role_count = sum(len(replica.roles) for replica in cluster.replicas)
        typer.echo(f"{file} is valid: {role_count} role(s) on {len(cluster.hosts)} host(s), backend {cluster.backend}")
        if unchecked_files:
            typer.echo(f"--preflight checks the models and files that are not here: {', '.join(unchecked_files)}")
    elif dry_run:
        typer.echo(render_dry_run(cluster), nl=False)
    elif systemd:
        _write_units(cluster, systemd)
    elif preflight:
        _preflight(cluster, in_allocation)
    elif cluster.backend == "kubernetes":
        raise typer.Exit(kubernetes.launch(cluster, detach))
    else:
        read_file = partial(cluster_file.read_to_run, context, backend=cluster.backend)
        raise typer.Exit(starting.launch(cluster, read_file, detach, in_allocation))


def apply(
    context: typer.Context,
    file: Annotated[Path, Argument(help="The changed file of a running cluster.")],
    dry_run: Annotated[bool, Option("--dry-run", help="Only print what would change.")] = False,
) -> None:
    """Scale or upgrade a running cluster, until it matches its file.

    Replicas are added first, then replaced one at a time, and then drained and removed. All others keep running. If a
    replica does not become ready, it gets its old settings back, the rollout stops, and the exit code is not 0.
    """
    from dspark.app.launcher import cluster_file
    from dspark.app.launcher.kubernetes import verbs as kubernetes

    if file.exists() and not file.is_file():
        raise UserError(f"{file}: the launcher reads the cluster file itself, and again later: give a regular file")
    if kubernetes_control := kubernetes.control_for_file(file):
        cluster, _ = cluster_file.check(context, file)
        kubernetes_control.apply(cluster, dry_run)
        return
    given_name = cluster_file.read_name(file)
    name = given_name or cluster_file.default_name(file)
    control = _find_cluster(name)
    if control is None or not control.is_alive():
        raise UserError(f"no cluster named {name} runs: start it with `dspark launch {file}`")
    record = control.folder.record()
    # Many files are called cluster.yaml, and applying the wrong one would remove every replica.
    if given_name is None and file.resolve() != Path(record["file"]).resolve():
        raise UserError(f"{name} was launched from {record['file']}: if {file} means that cluster, add `name: {name}`")
    cluster, _ = cluster_file.check(context, file, record["backend"])
    control.apply(cluster, dry_run)


def _warn(warnings: list[str]) -> None:
    for warning in warnings:
        typer.echo(f"warning: {warning}", err=True)


def _write_units(cluster: ClusterSpec, folder: Path) -> None:
    from dspark.app.launcher import alignment, consistency, generated_keys, systemd, unit_access

    try:
        for name, text in systemd.files(cluster).items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_text(text, "utf-8")
        systemd.write_secrets(cluster, folder)
    except OSError as error:
        raise UserError(f"--systemd {folder}: {error.strerror}") from None
    _warn(unit_access.list_warnings(cluster))
    _warn(consistency.describe_inconsistent_groups(cluster))
    _warn(alignment.warn_without_launcher(cluster))
    key_file = generated_keys.original(cluster.name, generated_keys.API_KEY)
    for line in generated_keys.describe_access(systemd.as_units(cluster), f"in {key_file}"):
        typer.echo(line)
    typer.echo(
        f"on each host, copy {folder}/HOST/etc to /etc, then run: "
        f"systemd-sysusers && systemctl enable --now dspark-{cluster.name}.target"
    )


def _preflight(cluster: ClusterSpec, in_allocation: bool) -> None:
    import asyncio

    from dspark.app.launcher import slurm, starting, supervisor, tools
    from dspark.app.launcher.kubernetes import verbs as kubernetes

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


def _get_cluster(which: str | None) -> ClusterControl:
    """Return the control of the cluster with this name or file. None selects the running or latest cluster."""
    systems.need_posix("the launcher, which knows clusters by name,")
    from dspark.app.launcher import control
    from dspark.app.launcher.kubernetes import verbs as kubernetes

    if which and (kubernetes_control := kubernetes.control_for_file(Path(which))):
        return kubernetes_control
    folder = control.find(which)
    if folder.record()["backend"] == "kubernetes":
        return kubernetes.KubernetesControl(folder)
    return control.ClusterControl(folder)


def _find_cluster(which: str | None) -> ClusterControl | None:
    """Return the cluster with this name, by default the running or latest one, or None if there is no such cluster."""
    if not system.IS_POSIX:
        return None
    from dspark.app.launcher.control import NoClusterError

    try:
        return _get_cluster(which)
    except NoClusterError:
        return None


def _find_server(
    server_name: str | None, cluster: ClusterControl | None, command: str
) -> registry.ServerInstance | None:
    """Return the server that `command` is meant for, or None if it is meant for the `cluster`.

    A running cluster comes first, then a running server, then whichever ran last.
    """
    candidates = servers.find_servers(server_name)
    if cluster and (cluster.is_alive() or not candidates):
        return None
    if not candidates:
        if server_name:
            running_servers = "; ".join(instance.describe() for instance in registry.running()) or "none"
            raise UserError(f"no server or cluster {server_name} was started here; running servers: {running_servers}")
        raise UserError("no server or cluster runs here: `dspark serve -d` or `dspark launch FILE` starts one")
    server = servers.choose(candidates, command)
    if cluster and not server.is_running() and cluster.folder.path.stat().st_mtime > server.folder.stat().st_mtime:
        return None
    return server


def _find_named_server(which: str | None, command: str) -> registry.ServerInstance | None:
    """Return the server that `which` names, or None if a cluster is meant."""
    from dspark.hub import short_names

    if which and not which.isdigit() and not (servers.find_servers(which) or registry.running()):
        return None  # if the name is wrong, the launcher lists the clusters
    cluster = _find_cluster(which)
    if cluster and which and short_names.is_short(which):
        return None  # even the name of a cluster that has ended wins over a model's short name
    return _find_server(which, cluster, command)


def status(
    which: Annotated[str | None, Argument(help="A server's port or URL, or a cluster's name or file.")] = None,
    cluster: ClusterOption = None,
    url: Annotated[str | None, Option(help="The URL of a server, however it was started.")] = None,
    watch: Annotated[bool, Option("--watch", "-w", help="Look again every second, until Ctrl-C.")] = False,
    as_json: Json = False,
    api_key: Annotated[
        str | None,
        Option(envvar="DSPARK_API_KEY", help="The API key of a server that you have not started on this machine."),
    ] = None,
) -> None:
    """Show a server's workers and their speed, or a cluster's roles and worker pools.

    If you name neither and no cluster runs, it shows the server on this machine's port 8000, or else your latest
    `dspark serve`. The exit code is 0 when all is well, else 1.
    """
    if url or (which and ":" in which and not servers.find_servers(which)):
        fetch_status = partial(_server_status, url or str(which), api_key, show_url=watch)
    elif which and (server := _find_named_server(which, "status")):
        fetch_status = partial(_server_status, server.record.url, api_key, show_url=watch or which != server.record.url)
    elif which or cluster or _cluster_is_meant():
        fetch_status = partial(_cluster_status, _get_cluster(which or cluster))
    else:
        fetch_status = partial(_server_status, _default_url(), api_key, show_url=True)
    if watch:
        from dspark.app.diagnostics import status_watch

        status_watch.watch(partial(_format_watch_update, fetch_status, as_json), in_place=not as_json)
        return
    facts, text, healthy = fetch_status()
    typer.echo(json.dumps(facts, indent=2) if as_json else text)
    raise typer.Exit(0 if healthy else 1)


def _cluster_is_meant() -> bool:
    """Return whether a bare `dspark status` should show a cluster instead of the local server.

    A running server takes precedence over a stopped cluster, but not over a failed cluster, which the user should see.
    """
    cluster = _find_cluster(None)
    if cluster is None:
        return False
    return cluster.folder.record()["state"] != "stopped" or not (registry.running() or _answers(DEFAULT_URL))


def _answers(url: str) -> bool:
    """Return whether a dspark server answers at `url`."""
    from dspark.app.diagnostics import pool_table

    try:
        pool_table.fetch(url)
    except pool_table.NeedsKeyError:
        return True
    except UserError:
        return False
    return True


def _default_url() -> str:
    """Return the URL for a bare `dspark status`. The server on the default port may have no record, as in Docker."""
    urls = [instance.record.url for instance in registry.running()]
    return DEFAULT_URL if not urls or DEFAULT_URL in urls or _answers(DEFAULT_URL) else urls[-1]


def _find_status_access(url: str, api_key: str | None) -> tuple[str, dict[str, str]]:
    """Return the URL at which to ask for the status of `url`, and the headers with which a server shows all of it."""
    from dspark.app.launcher import local_keys
    from dspark.process.access import status_token

    own_url, token = local_keys.find_status_token(url)
    headers = {status_token.HEADER: token} if token else {}
    if key := (api_key or "").strip():
        if not key.isprintable():
            raise UserError("--api-key: a key is one line of text")
        headers["x-api-key"] = key.encode().decode("latin-1")  # the library sends headers as Latin-1
    return own_url, headers


def _server_status(url: str, api_key: str | None, *, show_url: bool) -> Status:
    from dspark.app.diagnostics import model_table, pool_table, replica_status

    recorded_servers = servers.find_servers(url)
    ready_server = next(
        (instance for instance in recorded_servers if instance.is_running() and instance.is_ready()), None
    )
    own_url, headers = _find_status_access(url, api_key)
    facts_with_replicas = replica_status.fetch(ready_server.folder, own_url, headers) if ready_server else None
    view = replica_status if facts_with_replicas else pool_table
    try:
        facts = facts_with_replicas or pool_table.fetch(own_url, headers)
    except pool_table.NeedsKeyError:
        raise
    except UserError:
        newest_server = recorded_servers[-1] if recorded_servers else None
        if newest_server and not newest_server.is_locked() and newest_server.log.exists():
            remedy = f"`dspark logs {newest_server.record.port}` shows why, and `dspark serve -d` starts a server"
            raise UserError(f"{newest_server.describe()} has ended: {remedy}") from None
        if newest_server and newest_server.is_running() and not newest_server.is_ready():
            return {"ready": False}, f"{newest_server.describe()} is starting", False
        raise
    if "models" in facts:
        view = model_table
    lines = [view.render(facts)]
    if show_url:
        running_servers = registry.running()
        descriptions = (instance.describe() for instance in running_servers if instance in recorded_servers)
        lines.insert(0, next(descriptions, f"the server at {url}"))
        lines += [f"also running: {other.describe()}" for other in running_servers if other not in recorded_servers]
    return facts, "\n".join(lines), view.is_healthy(facts)


def _cluster_status(control: ClusterControl) -> Status:
    from dspark.app.launcher.control import status_text

    facts = control.status()
    return facts, status_text(facts), facts["healthy"]


def _format_watch_update(fetch_status: Callable[[], Status], as_json: bool) -> str:
    """Return one update for `--watch`. An error is only shown, because the server may be restarting."""
    try:
        facts, text, _ = fetch_status()
    except UserError as error:
        text = str(error)
        facts = {"ready": False, "error": text}
    return json.dumps(facts) if as_json else text


def logs(
    role: Annotated[
        str | None,
        Argument(help="A server's port, a cluster's name or file, or its group, pool, role or 'launcher'."),
    ] = None,
    follow: Annotated[bool, Option("--follow", "-f", help="Keep printing; Ctrl-C ends only the view.")] = False,
    tail: Annotated[
        int | None, Option("--tail", "-n", min=0, help="Print only this many last lines of each file.")
    ] = None,
    previous: Annotated[bool, Option("--previous", help="Print the output from before the last restart.")] = False,
    cluster: ClusterOption = None,
) -> None:
    """Print the output of a background server, or of a cluster's roles."""
    server = None
    is_port = role is not None and role.isdigit() and bool(servers.find_servers(role))
    if role and cluster is None and not is_port and _names_cluster(role):
        cluster, role = role, None
    if cluster is None:
        server = _find_server(role, None if is_port else _find_cluster(None), "logs")
    if server:
        servers.show_log(server, follow=follow, last_lines=tail, previous=previous)
    else:
        _get_cluster(cluster).logs(role, follow, tail, previous)


def _names_cluster(word: str) -> bool:
    """Return whether the argument of `dspark logs` is a cluster. A role of the only running cluster comes first."""
    if _find_cluster(word) is None:
        return False
    try:
        default_cluster = _get_cluster(None)
    except UserError:  # several run, or the only one is a file for Kubernetes
        return True
    return not (default_cluster.is_alive() and default_cluster.has_role(word))


def stop(
    which: Annotated[
        str | None,
        Argument(
            help="A server's port or model, or a cluster's name or file; not needed while only one runs. A model that "
            "has no server of its own is unloaded from the server of several models that has it."
        ),
    ] = None,
    cluster: ClusterOption = None,
    model: Annotated[
        str | None, Option(help="Only unload this model from a server of several models, which keeps running.")
    ] = None,
    api_key: Annotated[
        str | None, Option(envvar="DSPARK_API_KEY", help="The API key with which to unload a model.")
    ] = None,
    rollout: Annotated[
        bool,
        Option("--rollout", help="Only end the `apply` or `restart` that is changing a cluster, which keeps running."),
    ] = False,
) -> None:
    """Let the requests of a server, a cluster or one model finish, and end all its processes."""
    from dspark.app.instances import unloading

    if rollout:
        if model is not None:
            raise typer.BadParameter("give only one of --rollout and --model")
        _get_cluster(which or cluster).abort_rollout()
        return
    if model is not None:
        if cluster:
            raise typer.BadParameter("a cluster's models stay loaded: leave out --cluster", param_hint="--model")
        if not unloading.unload(model, servers.find_servers(which), api_key):
            where = f" at {which}" if which else ""
            raise UserError(f"no running server of several models{where} offers {model}: `dspark status` shows them")
        return
    if which and not cluster and _may_name_loaded_model(which) and unloading.unload(which, registry.running(), api_key):
        return
    server = None if cluster else _find_named_server(which, "stop")
    if server:
        servers.stop(server)
    else:
        _get_cluster(which or cluster).stop()


def _may_name_loaded_model(which: str) -> bool:
    """Return whether `which` can mean a model on a multi-model server. Ports, servers and clusters come first."""
    if which.isdigit() or not any(instance.record.has_several_models for instance in registry.running()):
        return False
    return not any(instance.is_running() for instance in servers.find_servers(which)) and _find_cluster(which) is None


def restart(
    role: Annotated[str, Argument(help="A group, a pool, or one of their replicas.")],
    cluster: ClusterOption = None,
) -> None:
    """Restart a group or a pool, one replica at a time.

    The cluster file is read again, except on Kubernetes. A replica that does not come up gets its old settings back.
    """
    _get_cluster(cluster).restart(role)
