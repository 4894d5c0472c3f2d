"""Writes a cluster as systemd units, so that its hosts start it at boot, without a launcher.

Each *role*, which is one process such as a rank or a draft worker, gets a unit. If one rank of a replica fails, all its
ranks exit by themselves. So restarting each unit separately restarts the replica.
"""

import posixpath
import re
from copy import replace
from pathlib import Path

from dspark.app.launcher import generated_keys, gpus
from dspark.app.launcher.cluster import (
    GENERATED,
    KEY_FILES,
    REREAD_KEY_FILES,
    ROUTER,
    SPARK,
    VLLM,
    ClusterSpec,
    HostSpec,
    ReplicaSpec,
)
from dspark.app.launcher.role_commands import ClusterLayout, HostSite, comparison_variables, fixed_ports
from dspark.app.serving import checkpoint_record
from dspark.app.serving.common_kv import MAX_PEER_URLS, ReplicaKvAdvice
from dspark.errors import UserError
from dspark.process.access import secret_files
from dspark_spark.requests import router_protocol

USER = "dspark"
HOME = "/var/lib/dspark"
UNITS = "etc/systemd/system"

_SERVICE_TEMPLATE = """\
[Unit]
Description=dspark {cluster.name}: {role}
Wants=network-online.target
After=network-online.target
PartOf=dspark-{cluster.name}.target
# A rank must keep trying for as long as another host is down.
StartLimitIntervalSec=0

[Service]
Type=exec
User={user}
StateDirectory=dspark
WorkingDirectory={directory}
{lines}
Restart=always
RestartSec=2
KillMode=mixed
TimeoutStopSec={cluster.deadlines.kill_s}
LimitMEMLOCK=infinity
LimitNOFILE=65536
NoNewPrivileges=yes
ProtectSystem=full
"""
_PREPARE_GPU = "ExecStartPre=-+nvidia-modprobe -c 0 -u"
"""CUDA makes its devices at first use through this setuid program, which NoNewPrivileges disables.

`+` runs it as root, and `-` lets it fail or be missing. Roles without `device: cuda` have it too, for llama.cpp.
"""
_UNUSABLE_IN_PROGRAM = re.compile(r"""[$'"\\*?\[\x00-\x1f\x7f]""")
"""systemd refuses or misreads these in the path of a program, however they are quoted, but takes them in arguments."""
_SYSUSERS_CONF = f'u {USER} - "dspark" {HOME}\nm {USER} render\nm {USER} video\n'
"""The groups render and video give access to AMD's and Intel's GPUs. systemd-sysusers creates a missing group."""
_TARGET_TEMPLATE = "[Unit]\nDescription=dspark {name}\nWants={units}\n\n[Install]\nWantedBy=multi-user.target\n"


def as_units(cluster: ClusterSpec) -> ClusterSpec:
    """Return the cluster as its units run it: on separate machines, even if the file's backend is `local`."""
    return generated_keys.add_missing(replace(cluster, backend="ssh")) if cluster.backend == "local" else cluster


def files(cluster: ClusterSpec) -> dict[str, str]:
    """Return the text of each file by HOST/PATH, where PATH is relative to the host's root. Raises UserError."""
    cluster = as_units(cluster)
    sites = {name: _make_host_site(cluster, host) for name, host in cluster.hosts.items()}
    layout = ClusterLayout(cluster, sites, fixed_ports(cluster.replicas))
    text_by_path = {}
    units_by_host = {host: list[str]() for host in cluster.hosts}
    for replica in cluster.replicas:
        for rank, (role, host) in enumerate(replica.roles.items()):
            unit = f"dspark-{cluster.name}-{role}"
            units_by_host[host].append(f"{unit}.service")
            lines = "\n".join(_build_unit_lines(layout, replica, rank, sites[host], unit)).replace("%", "%%")
            text_by_path[f"{host}/{UNITS}/{unit}.service"] = _SERVICE_TEMPLATE.format(
                cluster=cluster, role=role, user=USER, directory=sites[host].directory.replace("%", "%%"), lines=lines
            )
        if replica.service.is_group:
            pool_by_address = {layout.address(worker): worker.service for worker in cluster.workers_of(replica.service)}
            workers_text = layout.workers_text(replica, pool_by_address)
            text_by_path[replica.ranks[0] + layout.workers_file(replica)] = workers_text
    for host, names in units_by_host.items():
        text_by_path[f"{host}/{UNITS}/dspark-{cluster.name}.target"] = _TARGET_TEMPLATE.format(
            name=cluster.name, units=" ".join(names)
        )
        text_by_path[f"{host}/etc/sysusers.d/dspark.conf"] = _SYSUSERS_CONF
    return text_by_path


def write_secrets(cluster: ClusterSpec, folder: Path) -> None:
    """Write the generated secrets for each host that needs them, beside the `files` in `folder`.

    The secrets keep their values, so that hosts agree while they get new units in turn. Raises OSError or UserError.
    """
    cluster = as_units(cluster)
    for name, host in cluster.hosts.items():
        for file_name in generated_keys.list_names_on(cluster, name):
            path = _make_host_site(cluster, host).expanded(f"{GENERATED}/{file_name}").removeprefix("/")
            secret_files.replace(folder / name / path, generated_keys.read_or_create(cluster.name, file_name))
    replicas = [replica for replica in cluster.replicas if cluster.needs_router_secret(replica.service)]
    relative_path = _router_secret_file(cluster).removeprefix("/")
    earlier_texts = (file.read_text("utf-8") for file in sorted(folder.glob(f"*/{relative_path}")))
    text = next(filter(None, earlier_texts), f"{router_protocol.SECRET_VARIABLE}={secret_files.generate()}\n")
    for name in {name for replica in replicas for name in replica.ranks}:
        secret_files.replace(folder / name / relative_path, text)


def working_directory(host: HostSpec) -> str:
    """Return the folder in which a host's units run. `~` stands for the home of their user."""
    return posixpath.normpath(posixpath.join(HOME, re.sub("^~", ".", host.directory)))


def _router_secret_file(cluster: ClusterSpec) -> str:
    return f"/etc/dspark/{cluster.name}/relay.env"


def _make_host_site(cluster: ClusterSpec, host: HostSpec) -> HostSite:
    if host.address is None and len(cluster.hosts) > 1:
        raise UserError(f"--systemd: hosts.{host.name}: give its `address`, because no preflight will find it")
    directory = working_directory(host)
    gpu_count = cluster.gpus_on(host.name)  # assume a GPU per rank: `gpus` counts the real GPUs when a unit starts
    return HostSite(host.address or "127.0.0.1", f"/etc/dspark/{cluster.name}", directory, HOME, gpus=gpu_count)


def _build_unit_lines(layout: ClusterLayout, replica: ReplicaSpec, rank: int, site: HostSite, unit: str) -> list[str]:
    """Return the lines of a role's unit that give its credentials, its environment and its command."""
    options = dict(replica.service.options)
    lines = [f"RuntimeDirectory={unit}"]
    for flag in KEY_FILES:
        if flag not in options or (flag in REREAD_KEY_FILES and not generated_keys.is_generated(options[flag][0])):
            continue
        path = posixpath.join(site.directory, site.expanded(options.pop(flag)[0]))
        name = flag[2:]
        if rank == 0 or flag == "--secret-file":
            # Copy the key, because systemd's ACL on a credential looks like group access, which dspark refuses.
            copy_command = f"install -m 600 /run/credentials/{unit}.service/{name} /run/{unit}/{name}"
            lines += [f"LoadCredential={name}:{path}", f"ExecStartPre={copy_command}"]
            options[flag] = (f"/run/{unit}/{name}",)
    if replica.service.kind != ROUTER:
        lines.append(_PREPARE_GPU)
    if layout.cluster.needs_router_secret(replica.service):
        lines.append(f"EnvironmentFile={_router_secret_file(layout.cluster)}")  # systemd reads it as root
    with_copied_keys = ReplicaSpec(replace(replica.service, options=options), replica.index)
    command = layout.command(with_copied_keys, rank, {"--folder": f"/run/{unit}"})
    env = _advise(layout, replica).as_variables() | comparison_variables(layout.cluster, replica.service) | command.env
    if "--weights-dir" in options:
        lines.append("RuntimeDirectoryPreserve=restart")  # only a stop or a reboot deletes the record
        env[checkpoint_record.FILE_VARIABLE] = f"/run/{unit}/checkpoint"
    lines += [f"Environment={_quoted(f'{name}={value}')}" for name, value in env.items()]
    words = list(command.argv)
    if "/" in words[0]:  # systemd refuses a relative path, such as .venv/bin/python
        words[0] = posixpath.join(site.directory, words[0])
    is_round_robin = replica.service.kind != VLLM and replica.service.option("--device") == "cuda"
    if is_round_robin and words[words.index("--device") + 1] not in ("cuda", "cuda:0"):
        words.insert(words.index("-m") + 1, gpus.__name__)
    if _UNUSABLE_IN_PROGRAM.search(words[0]):
        words = ["/bin/sh", "-c", 'exec "$@"', "sh", *words]
    command_line = " ".join(_quoted(word.replace("$", "$$")) for word in words)
    return [*lines, f"ExecStart={command_line}"]


def _advise(layout: ClusterLayout, replica: ReplicaSpec) -> ReplicaKvAdvice:
    """Tell a verifier behind the router which other replicas to ask for their context."""
    groups = layout.cluster.list_groups_of_model(replica.service)
    verifiers = [other for group in groups if group.kind == SPARK for other in group.replicas]
    peers = [other for other in verifiers if other != replica] if replica in verifiers else []
    return ReplicaKvAdvice(peer_urls=tuple(map(layout.url, peers[:MAX_PEER_URLS])))


def _quoted(word: str) -> str:
    if re.fullmatch(r"[\w./:=+,-]+", word):
        return word
    return "'" + word.replace("\\", "\\\\").replace("'", "\\'").replace("\n", "\\n") + "'"
