"""Reads the `router` section of a cluster file."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from dspark.app.launcher.cluster import ROUTER, Service
from dspark.app.launcher.file_section import Section, checked_listen_host, checked_name
from dspark.app.launcher.offers import given_names
from dspark.app.router.config import SEATS


def read_groups(section: Section, all_groups: Collection[str]) -> tuple[str, ...]:
    """Return the names of the groups behind the router. Raises UserError."""
    named = section.texts("groups")
    groups = tuple(dict.fromkeys(all_groups if named is None else named))
    if not groups:
        raise section.error("groups", "a router needs at least one group")
    for group in groups:
        if group not in all_groups:
            raise section.error("groups", f"no group is named {group}: use {', '.join(all_groups)}")
    return groups


def read_service(
    section: Section, groups: list[Service], hosts: Collection[str], default_listen: str | None, env: Mapping[str, str]
) -> Service:
    """Return the router in front of `groups`. `hosts` are those that the file lists, if any. Raises UserError."""
    _check_interchangeable(section, groups)
    if sum(len(group.placements) for group in groups) > SEATS:
        raise section.error("groups", f"a router serves at most {SEATS} replicas")
    if node := section.text("node"):
        checked_name(node, section.value)
        if hosts and node not in hosts:
            raise section.error("node", f"no host is named {node}: use {', '.join(hosts)}")
    given_host = section.take("host")
    listen = (given_host and checked_listen_host(given_host)) or default_listen
    port = section.number("port", 8000, low=0, high=65535)
    section.finish()
    return Service(
        name=ROUTER,
        kind=ROUTER,
        placements=((node or groups[0].placements[0][0],),),
        options={"--host": (listen,)} if listen else {},
        ports={"port": port},
        env=env,
        routes_to=tuple(group.name for group in groups),
    )


def _check_interchangeable(section: Section, groups: list[Service]) -> None:
    """Refuse groups that would treat one request differently, since the router may send it to any of them."""
    first, *others = groups
    for other in others:
        both = f"{first.name} and {other.name}"
        if _model_names(first) != _model_names(other):
            remedy = "give them the same `served_model_name`, or list only one model's groups here"
            raise section.error("groups", f"{both} serve different models: {remedy}")
        if first.option("--api-key-file") != other.option("--api-key-file"):
            raise section.error("groups", f"{both} take different API keys: give them the same `api_key_file`")


def _model_names(group: Service) -> tuple[str, ...]:
    return given_names(group) or group.options["--target"]
