"""Reads the `router` section of a cluster file.

The router balances requests over the replicas of *groups*, which are the file's services of model servers. It takes its
API keys and request limits from those groups. Groups serve one *model* if they have the same `served_model_name`, or
without that, the same `target`.
"""

from collections import defaultdict
from collections.abc import Collection, Mapping

from dspark.app.launcher.cluster import NO_MOVE_STREAMS_FLAG, ROUTER, ClusterSpec, ServiceSpec
from dspark.app.launcher.file_section import FileSection, checked_listen_host, checked_name
from dspark.app.launcher.offers import RouterOffer, given_names
from dspark.app.router.control import ACCESS_FLAGS, LIMIT_FLAGS
from dspark.startup.settings import HttpOptions

MAX_ROUTERS = 64


def read_groups(section: FileSection, all_groups: Collection[str]) -> tuple[str, ...]:
    """Return the names of the groups behind the router. Raises UserError."""
    listed_groups = section.texts("groups")
    groups = tuple(dict.fromkeys(all_groups if listed_groups is None else listed_groups))
    if not groups:
        raise section.error("groups", "a router needs at least one group")
    for group in groups:
        if group not in all_groups:
            raise section.error("groups", f"no group is named {group}: use {', '.join(all_groups)}")
    return groups


def read_service(
    section: FileSection,
    groups: list[ServiceSpec],
    hosts: Collection[str],
    default_listen: str | None,
    env: Mapping[str, str],
    backend: str,
) -> ServiceSpec:
    """Return the router in front of `groups`. `hosts` are the hosts that the file lists, if any. Raises UserError.

    `default_listen` is the address to listen on if the section has no `host`. `backend` is the launch backend.
    """
    _check_api_keys(section, groups)
    groups_by_model = _divide_by_model(groups)
    nodes = _read_nodes(section, hosts) or (groups[0].placements[0][0],)
    replica_count = section.number("replicas", len(nodes), high=MAX_ROUTERS)
    if backend == "kubernetes":
        nodes = nodes[:1] * replica_count
    elif replica_count != len(nodes):
        raise section.error("replicas", "outside Kubernetes, name a host for each router, as in `nodes: [a, b]`")
    given_host = section.take("host")
    listen_host = (given_host and checked_listen_host(given_host)) or default_listen
    options: dict[str, tuple[str, ...]] = {"--host": (listen_host,)} if listen_host else {}
    options |= _read_tls_files(section) | _merge_access_rules(groups)
    if section.switch("access_log", default=False):
        options["--access-log"] = ()
    if not section.switch("move_streams", default=True):
        options[NO_MOVE_STREAMS_FLAG] = ()
    ports = _read_ports(section)
    section.finish()
    return ServiceSpec(
        name=ROUTER,
        kind=ROUTER,
        placements=tuple((node,) for node in nodes),
        options=options,
        ports=ports,
        env=env,
        routes_to=tuple(group.name for group in groups),
        groups_by_model=groups_by_model if len(groups_by_model) > 1 else (),
    )


def _merge_access_rules(groups: list[ServiceSpec]) -> dict[str, tuple[str, ...]]:
    """Return the options with which the router guards its endpoint. Where groups differ, the most permissive wins."""
    rules: dict[str, tuple[str, ...]] = {}
    for flag in (*ACCESS_FLAGS, *LIMIT_FLAGS):
        group_values = [group.options[flag] for group in groups if flag in group.options]
        is_unset_in_some = len(group_values) < len(groups)
        if not group_values or (is_unset_in_some and flag == "--allowed-host"):
            continue
        values = tuple(dict.fromkeys(value for values in group_values for value in values))
        default = getattr(HttpOptions(), flag[2:].replace("-", "_"))
        if default and is_unset_in_some:
            values += (str(default),)
        rules[flag] = (max(values, key=int),) if flag in LIMIT_FLAGS else values
    return rules


def _read_nodes(section: FileSection, hosts: Collection[str]) -> tuple[str, ...]:
    """Return the hosts that `node` or `nodes` names, if any."""
    node = section.text("node")
    listed_nodes = section.texts("nodes")
    if node and listed_nodes is not None:
        raise section.error("nodes", "give either `node` or `nodes`")
    if listed_nodes is not None and (not listed_nodes or len(set(listed_nodes)) < len(listed_nodes)):
        raise section.error("nodes", "name at least one host, and each only once")
    nodes = (node,) if node else listed_nodes or ()
    for name in nodes:
        checked_name(name, section.value)
        if hosts and name not in hosts:
            raise section.error("node" if node else "nodes", f"no host is named {name}: use {', '.join(hosts)}")
    return nodes


def _read_tls_files(section: FileSection) -> dict[str, tuple[str, ...]]:
    certificate = section.text("tls_certificate")
    key = section.text("tls_key")
    if certificate and key:
        return {"--tls-certificate": (certificate,), "--tls-key": (key,)}
    if certificate is not None or key is not None:
        given_key = "tls_key" if certificate is None else "tls_certificate"
        raise section.error(given_key, "TLS needs both `tls_certificate` and `tls_key`")
    return {}


def _read_ports(section: FileSection) -> dict[str, int]:
    ports = {"port": section.number("port", 8000, low=0, high=65535)}
    has_metrics = "metrics_port" in section.rest
    metrics_port = section.number("metrics_port", 1, high=65535)
    if has_metrics:
        if metrics_port == ports["port"]:
            raise section.error("metrics_port", f"the endpoint has {metrics_port}: give another port")
        ports["metrics_port"] = metrics_port
    return ports


def _check_api_keys(section: FileSection, groups: list[ServiceSpec]) -> None:
    """Refuse groups with different API keys, since the router checks a key before it knows the request's model."""
    first, *others = groups
    for other in others:
        if first.option("--api-key-file") != other.option("--api-key-file"):
            problem = f"{first.name} and {other.name} take different API keys"
            raise section.error("groups", f"{problem}: give them the same `api_key_file`")


def _divide_by_model(groups: list[ServiceSpec]) -> tuple[tuple[str, ...], ...]:
    """Return the names of each model's groups."""
    groups_by_model = defaultdict(list)
    for group in groups:
        groups_by_model[given_names(group) or group.options["--target"]].append(group.name)
    return tuple(map(tuple, groups_by_model.values()))


def check_model_names(section: FileSection, cluster: ClusterSpec) -> None:
    """Refuse two models that have a name in common, since a request could mean either."""
    group_by_name: dict[str, str] = {}
    for first_replica, *_ in cluster.routed_models:
        group = first_replica.service.name
        for name in RouterOffer.of(cluster, first_replica).names:
            if (other_group := group_by_name.setdefault(name.casefold(), group)) != group:
                problem = f"{other_group} and {group} serve different models, but both are named {name}"
                remedy = "give them the same `served_model_name` to make them one model, or else different ones"
                raise section.error("groups", f"{problem}: {remedy}")
