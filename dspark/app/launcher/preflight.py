"""Checks all hosts of a cluster concurrently before anything starts, and finds their addresses and ports.

A missing file or a blocked port is thus reported at once, and not after a model has loaded. Each host answers through
its *agent*, the launcher's process there, with the *facts* that `inspection` prints. The result is a table for the
user, and a *layout*: the cluster with each host's address and folders (its *site*), and each replica's ports.
"""

import asyncio
import ipaddress
import itertools
import secrets
import time
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from copy import replace
from dataclasses import asdict
from typing import Any, NamedTuple

from dspark.app.launcher import consistency, generated_keys, offers, resources
from dspark.app.launcher.cluster import KEY_FILES, LENDER, ROUTER, SPARK, VLLM, ClusterSpec, ReplicaSpec, ServiceSpec
from dspark.app.launcher.host_link import HostLink
from dspark.app.launcher.host_questions import HostQuestions
from dspark.app.launcher.resources import FAIL, OK, WARN
from dspark.app.launcher.role_commands import ClusterLayout, HostSite
from dspark.app.launcher.start_checks import HOST_OPTIONS, ModelRequirements
from dspark.errors import UserError
from dspark.models.identity import DEFAULTS, TEMPLATE, ModelIdentity, describe_difference
from dspark.process.hardware import nvidia
from dspark.process.output.streams import escape_line
from dspark.process.output.tables import as_columns

CLOCK_WARN_S = 1.0
CLOCK_FAIL_S = 60.0
_PART_BY_REPLACING_OPTION = {"--chat-template-file": TEMPLATE, "--generation-config": DEFAULTS}
"""The options with which a service does not use a part of its model's own files."""
_COPY_REMEDY = "copy one over the other"


class _RowKey(NamedTuple):
    host: str
    check: str
    verdict: str


class _FactsByHost(dict[str, dict[str, Any]]):
    """What each inspected host has reported."""

    def of_service(self, service: ServiceSpec, host: str) -> dict[str, Any]:
        return dict(self.get(host, {}).get("services", {}).get(service.name, {}))

    def of_target(self, service: ServiceSpec, host: str) -> dict[str, Any]:
        return dict(self.of_service(service, host).get("target", {}))

    def identify_model(self, service: ServiceSpec, host: str) -> ModelIdentity:
        """Return the identity of the files that a service uses on a host. A worker's is empty: it has only a part."""
        identity = ModelIdentity.parse(self.of_target(service, host).get("model_identity", ""))
        unused_parts = [
            part for flag, part in _PART_BY_REPLACING_OPTION.items() if service.option(flag) not in (None, "auto")
        ]
        return identity.replacing(dict.fromkeys(unused_parts))

    def of_drafters(self, group: ReplicaSpec) -> dict[str, dict[str, Any]]:
        return dict(self.of_service(group.service, group.ranks[0]).get("drafters", {}))


class Preflight:
    """The checks of all hosts, and their results. `layout` is complete after `run`, unless a check has failed.

    With `checks_loading`, hosts also open the tensors and tokenizers. That would only delay a start, which does it too.
    """

    def __init__(self, cluster: ClusterSpec, links: Mapping[str, HostLink], *, checks_loading: bool = False) -> None:
        self._checks_loading = checks_loading
        self.layout = ClusterLayout(cluster)
        self._cluster = cluster
        self._links = links
        self._rows: dict[_RowKey, dict[str, None]] = {}
        """The messages of each row of the table. The inner dict is an ordered set."""
        self._facts = _FactsByHost()
        self.questions = HostQuestions(cluster, links, self._facts)
        self._salt = secrets.token_hex(16)
        self._key_fingerprints: dict[str, str] = {}

    @property
    def failed(self) -> bool:
        return any(row.verdict == FAIL for row in self._rows)

    def text(self) -> str:
        """Return the results as a table. Failures come last, where the user sees them."""
        sorted_rows = sorted(self._rows, key=lambda row: ((OK, WARN, FAIL).index(row.verdict), row.host))
        lines = [("HOST", "CHECK", "RESULT", "")]
        for row in sorted_rows:
            texts = ["; ".join(self._rows[row])] if row.verdict == OK else list(self._rows[row])
            lines += [(*row, text) for text in texts]
        return as_columns(lines, str.ljust)

    def warnings(self) -> list[str]:
        return [f"{row.host}: {text}" for row, texts in self._rows.items() if row.verdict == WARN for text in texts]

    def find_offer(self, replica: ReplicaSpec) -> offers.RouterOffer | None:
        """Return a replica's model names, target and key file, or None if its model name is still unknown."""
        offer = offers.RouterOffer.of(self._cluster, replica)
        if offers.given_names(replica.service):
            return offer
        name = self._facts.of_target(replica.service, replica.ranks[0]).get("name")
        return replace(offer, names=(name,)) if name else None

    def can_take_drafter(self, group: ReplicaSpec, name: str, tap_layers: list[int]) -> bool:
        """Return whether a running verifier can use another drafter.

        It cannot change `tap_layers`, the layers whose hidden states it sends to drafters.
        """
        facts = self._facts.of_drafters(group).get(name, {})
        has_path = "directory" in facts or name.startswith(("/", "~/", "."))  # a workers file names it by its path
        return has_path and facts.get("tap_layers") == tap_layers

    async def run(
        self,
        hints: Mapping[str, list[str]],
        hosts: Collection[str] | None = None,
        starting: Collection[ReplicaSpec] | None = None,
    ) -> None:
        """Check `hosts`, by default all, and complete the layout.

        For a running cluster, first put the sites and ports that it already has into `layout`, and name the replicas
        that are `starting`. `hints` has the addresses by which the launch backend knows each host.
        """
        running_names = list(self.layout.ports)
        await self._check_files(self._cluster.hosts if hosts is None else hosts)
        self._compare_routed(self._cluster.replicas if starting is None else starting)
        for host in self._facts:
            with self._checking(host, "interface"):
                self._assign_site(host, hints.get(host, []))
            for finding in resources.findings(self.layout, host, self._facts[host], running_names):
                self._add_row(host, *finding)
        placed_replicas = [replica for replica in self._cluster.replicas if replica.ranks[0] in self.layout.sites]
        missing_ports = [
            (replica, key)
            for replica in placed_replicas
            for key in replica.ports
            if key not in self.layout.ports.get(replica.name, ())
        ]
        # Reserve the file's fixed ports first, so that none of them is handed out as a free port.
        for is_fixed in (True, False):
            ports = [(replica, key) for replica, key in missing_ports if bool(replica.ports[key]) == is_fixed]
            await asyncio.gather(*(self._reserve_port(replica, key) for replica, key in ports))
        held_ports = {(replica.name, key) for replica, key in missing_ports}
        await asyncio.gather(*(self._check_route(*route) for route in self._list_routes(held_ports)))

    async def _check_files(self, hosts: Collection[str]) -> None:
        """Check that the hosts answer, and agree in software and files."""
        await asyncio.gather(*map(self._inspect, hosts))
        for service in self._cluster.services.values():
            for replica in service.replicas:
                self._compare_taps(replica)
                packages = ["dspark", "python", "torch"]
                if service.kind == VLLM:
                    packages.append(VLLM)
                for package in packages:
                    inspected_hosts = [host for host in replica.ranks if host in self._facts]
                    versions = [(host, self._facts[host]["versions"].get(package)) for host in inspected_hosts]
                    self._require_equal("versions", package, versions, "install the same on all ranks")
            partners = filter(None, (*service.pools, service.lends_to))
            self._compare_linked_services([service, *(self._cluster.services[name] for name in partners)])
        releases = [(host, facts["versions"]["dspark"]) for host, facts in sorted(self._facts.items())]
        self._require_equal("versions", "dspark", releases, "workers and groups will agree on a wire version", WARN)

    def _compare_taps(self, group: ReplicaSpec) -> None:
        """Check that all drafters of a group read the same layers, since a verifier keeps only one set of taps."""
        drafters = self._facts.of_drafters(group).items()
        taps = {name: facts["tap_layers"] for name, facts in drafters if "tap_layers" in facts}
        if len(set(map(tuple, taps.values()))) > 1:
            listed = "; ".join(f"{name}: {layers or 'none'}" for name, layers in taps.items())
            remedy = "give each its own pool and group, and name that pool in the group's `workers`"
            text = f"the drafters of {group.service.name} tap different layers ({listed}): {remedy}"
            self._add_row(group.ranks[0], "drafters", text, FAIL)

    def _find_drafter_directories(self, host: str) -> dict[str, str]:
        services = self._facts[host]["services"].values()
        drafter_items = [item for service in services for item in service["drafters"].items()]
        return {name: facts["directory"] for name, facts in drafter_items if "directory" in facts}

    def _add_row(self, host: str, check: str, text: str, verdict: str = OK) -> None:
        self._rows.setdefault(_RowKey(host, check, verdict), {})[text] = None

    @contextmanager
    def _checking(self, host: str, check: str, template: str = "{}") -> Iterator[None]:
        """Turn a UserError of the block into a failed row. `template` is a format string for the error."""
        try:
            yield
        except UserError as error:
            self._add_row(host, check, template.format(error), FAIL)

    async def _inspect(self, name: str) -> None:
        """Connect to a host, check its clock, send it the generated keys, and collect its facts."""
        cluster = self._cluster
        link = self._links[name]
        host = self._cluster.hosts[name]
        advice = ""
        if cluster.backend == "ssh":
            advice = " (ssh must log in without a question, and `python` must have dspark)"
        with self._checking(name, "reachable", "{}" + advice):
            await link.connect()
            sent_at_s = time.time()
            host_time_s = await link.call("ping")
            received_at_s = time.time()
            self._add_row(name, "reachable", f"{1000 * (received_at_s - sent_at_s):.0f} ms")
            skew_s = max(0, sent_at_s - host_time_s, host_time_s - received_at_s)
            verdict = FAIL if skew_s > CLOCK_FAIL_S else WARN if skew_s > CLOCK_WARN_S else OK
            remedy = "" if verdict == OK else ": run NTP"
            self._add_row(name, "clock", f"{skew_s:.1f} s apart{remedy}", verdict)
            for file_name in generated_keys.list_names_on(cluster, name):
                await link.send_key(file_name, generated_keys.read_or_create(cluster.name, file_name))
            services = {replica.service.name: replica.service for replica, _ in cluster.ranks_on(name)}
            env = {key: value for service in services.values() for key, value in service.env.items()}
            env.pop(nvidia.VISIBLE, None)  # it is per service, and would hide the host's other GPUs
            service_questions = {service.name: self._build_questions(service, name) for service in services.values()}
            for question in service_questions.values():
                question["keys"] = {flag: link.expanded(path) for flag, path in question["keys"].items()}
            questions = {"services": service_questions, "salt": self._salt, "gpus": cluster.gpus_on(name) > 0}
            questions |= self._router_questions(name)
            facts = await link.call("inspect", python=host.python, env={**env, **host.env}, questions=questions)
            self._facts[name] = facts
            self._add_row(name, "versions", ", ".join(" ".join(item) for item in facts["versions"].items()))
            for service, service_facts in facts["services"].items():
                if refusal := service_facts.get("options", {}).get("error"):
                    self._add_row(name, "options", f"{service}: {refusal}", FAIL)
            if VLLM not in facts["versions"] and any(service.kind == VLLM for service in services.values()):
                self._add_row(name, "versions", f"{host.python} has no vLLM: install it beside dspark", FAIL)
            if cluster.router and (name,) in cluster.router.placements and "error" in facts["router"]:
                self._add_row(name, "router", facts["router"]["error"], FAIL)
            await self._fingerprint_keys(name)
            for finding in await self.questions.check_ucx(name):
                self._add_row(name, *finding)

    async def _fingerprint_keys(self, host: str) -> None:
        routers = self._cluster.router.replicas if self._cluster.router else []
        replicas_with_keys = (*self._cluster.routed_replicas, *routers)
        leader = next((replica for replica in replicas_with_keys if replica.ranks[0] == host), None)
        if leader is not None:  # the router and its groups name the same file
            path = leader.service.option("--api-key-file")
            key_file = path and self._links[host].expanded(path)
            self._key_fingerprints[host] = await self._links[host].call("keys", key_file=key_file, salt=self._salt)

    def _compare_routed(self, starting: Collection[ReplicaSpec]) -> None:
        """Check that the router's backends will be consistent.

        A difference between replicas that start together fails the check. Any other difference is only a warning, so
        that hosts can be upgraded in turn.
        """
        inspected = [replica for replica in self._cluster.routed_replicas if replica.ranks[0] in self._facts]
        starting_names = {replica.name for replica in starting}
        self._compare_replicas([replica for replica in inspected if replica.name in starting_names], FAIL)
        if not self.failed:
            self._compare_replicas(inspected, WARN)
        for replicas in self._cluster.routed_models:
            self._require_one_kind([replica for replica in replicas if replica in inspected])
            if len(targets := dict.fromkeys(replica.service.options["--target"][0] for replica in replicas)) > 1:
                text = f"one request gets different answers, since the groups serve {' and '.join(targets)}"
                self._add_row(replicas[0].ranks[0], "router", text, WARN)
        for text in consistency.describe_inconsistent_groups(self._cluster):
            self._add_row(self._cluster.routed_replicas[0].ranks[0], "router", text, WARN)

    def _require_one_kind(self, replicas: list[ReplicaSpec]) -> None:
        """Fail if a model's name stands for replicas that have different routes, or give different vectors."""
        targets = [(replica, self._facts.of_target(replica.service, replica.ranks[0])) for replica in replicas]
        for (first, first_facts), (second, second_facts) in itertools.combinations(targets, 2):
            if problem := _describe_unlike_outputs(first.service, first_facts, second.service, second_facts):
                name = offers.RouterOffer.of(self._cluster, first).names[0]
                remedy = "give each model's groups their own `served_model_name`, and none at the top of the file"
                self._add_row(first.ranks[0], "router", f"{problem}, but both are named {name}: {remedy}", FAIL)
                return

    def _compare_replicas(self, replicas: list[ReplicaSpec], verdict: str) -> None:
        identities: dict[str, list[tuple[str, ModelIdentity]]] = {}
        digests: dict[tuple[str, bool], list[tuple[str, str]]] = {}
        for replica in replicas:
            host = replica.ranks[0]
            facts = self._facts.of_target(replica.service, host)
            offer = offers.RouterOffer.of(self._cluster, replica)
            model = replica.service.original_target or offer.target
            identities.setdefault(model, []).append((host, self._facts.identify_model(replica.service, host)))
            if "digest" in facts:  # the only digest if vLLM has yet to download its weights
                digests.setdefault((model, offer.digests_whole_files), []).append((host, facts["digest"][-12:]))
        for model_replicas in self._cluster.routed_models:
            found_offers = [(replica, self.find_offer(replica)) for replica in replicas if replica in model_replicas]
            names = [(replica.ranks[0], escape_line(" ".join(offer.names))) for replica, offer in found_offers if offer]
            self._require_equal("router", "the model's name", names, "give the groups one `served_model_name`", verdict)
        for host_identities in identities.values():
            self._require_one_model(host_identities, verdict)
        for host_digests in digests.values():
            self._require_equal("weights", "the digest of target", host_digests, _COPY_REMEDY, verdict)
        routers = self._cluster.router.replicas if self._cluster.router and verdict == WARN else []
        hosts = list(dict.fromkeys(replica.ranks[0] for replica in (*replicas, *routers)))
        known_hosts = [host for host in hosts if host in self._key_fingerprints]
        for host in known_hosts:
            if self._key_fingerprints[host] != self._key_fingerprints[known_hosts[0]]:
                text = f"its API keys differ from those on {known_hosts[0]}: give both the same api_key_file"
                self._add_row(host, "secrets", text, verdict)

    def _router_questions(self, host: str) -> dict[str, object]:
        """Return the files to check on a router's host."""
        router = self._cluster.router
        if router is None or (host,) not in router.placements:
            return {}
        paths = {flag: path for flag in KEY_FILES if (path := router.option(flag))}
        return {"router": {flag: self._links[host].expanded(path) for flag, path in paths.items()}}

    def _build_questions(self, service: ServiceSpec, host: str) -> dict[str, Any]:
        """Return the questions about a service that `inspection` answers on a host."""
        if service.kind == LENDER:
            return {"kind": LENDER, "keys": {"--secret-file": service.option("--secret-file")}}
        has_first_rank = any(ranks[0] == host for ranks in service.placements)
        keys = [flag for flag in (KEY_FILES if has_first_rank else ["--secret-file"]) if flag in service.options]
        config = service.option("--generation-config")
        override = service.option("--override-generation-config")
        reads_sampling_defaults = has_first_rank and service.kind == SPARK
        host_flags = [flag for flag in HOST_OPTIONS if has_first_rank and flag in service.options]
        return {
            "checks_loading": self._checks_loading,
            "host_options": {flag: service.option(flag) for flag in host_flags},
            "generation": {"config": config or "auto", "override": override} if reads_sampling_defaults else {},
            "kind": service.kind,
            "ranks": len(service.placements[0]),
            "target": self._cluster.drafted_target(service, host),
            "whole": "--digest-whole-files" in service.options,
            "drafters": self._cluster.drafters(service),
            "chooses": self._cluster.chooses_drafter(service),
            "method": service.method,
            "demands": asdict(ModelRequirements.of(service)),
            "keys": {flag: service.option(flag) for flag in keys},
        }

    def _compare_linked_services(self, services: list[ServiceSpec]) -> None:
        """Check that services that talk to each other have the same files."""
        files: dict[tuple[str, str], list[tuple[str, str, dict[str, Any]]]] = {}
        identities = []
        for service, host in ((service, host) for service in services for host in self._cluster.hosts):
            if service_facts := self._facts.of_service(service, host):
                if service.kind != LENDER:
                    target = self._cluster.drafted_target(service, host)
                    files.setdefault(("weights", "target"), []).append((host, target, service_facts["target"]))
                    identities.append((host, self._facts.identify_model(service, host)))
                for path, facts in service_facts["drafters"].items():
                    files.setdefault(("weights", path), []).append((host, path, facts))
                for flag, facts in service_facts["keys"].items():
                    files.setdefault(("secrets", flag[2:].replace("-", "_")), []).append((host, "", facts))
        for (check, file_title), copies in files.items():
            source = next((f"{host}:{path}" for host, path, facts in copies if path and "error" not in facts), None)
            for host, path, facts in copies:
                slash = "" if path.endswith(".gguf") else "/"
                can_copy = source and "digest" not in facts
                copy_hint = f" (to copy it: rsync -aL {source}{slash} {path})" if can_copy else ""
                if "error" in facts:
                    self._add_row(host, check, f"{file_title}: {facts['error']}{copy_hint}", FAIL)
                elif "warning" in facts:
                    self._add_row(host, check, f"{file_title}: {facts['warning']}", WARN)
                else:
                    self._add_row(host, check, f"{file_title} {facts['digest'][-12:]}" if path else file_title)
            host_digests = [(host, facts["digest"][-12:]) for host, _, facts in copies if "digest" in facts]
            self._require_equal(check, f"the digest of {file_title}", host_digests, _COPY_REMEDY)
        self._require_one_model(identities)

    def _require_one_model(self, host_identities: list[tuple[str, ModelIdentity]], verdict: str = FAIL) -> None:
        """Add a row for each host whose model differs from that of an earlier host which has no such row."""
        alike: list[tuple[str, ModelIdentity]] = []
        for host, identity in host_identities:
            for earlier_host, earlier_identity in alike:
                if parts := describe_difference(identity, earlier_identity):
                    text = f"the {parts} of target differ from those on {earlier_host}: {_COPY_REMEDY}"
                    self._add_row(host, "weights", text, verdict)
                    break
            else:
                alike.append((host, identity))

    def _require_equal(
        self, check: str, what: str, host_values: list[tuple[str, Any]], remedy: str, verdict: str = FAIL
    ) -> None:
        """Add a row for each host whose value differs from the first host's. `what` names the value."""
        for host, value in host_values[1:]:
            first_host, first_value = host_values[0]
            if value != first_value:
                self._add_row(host, check, f"{what} is {value}, on {first_host} {first_value}: {remedy}", verdict)

    def _assign_site(self, host: str, hints: list[str]) -> None:
        facts = self._facts[host]
        if site := self.layout.sites.get(host):
            # Update the dict in place, since the running groups must find new drafters.
            site.drafters.update(self._find_drafter_directories(host))
            self.layout.sites[host] = replace(site, gpus=facts["gpus"])
            return
        hello = self._links[host].hello
        address = choose_address(self._cluster, host, facts["interfaces"], [*hints, *facts["reached_at"]])
        interface = facts["interfaces"][address]
        self.layout.sites[host] = HostSite(
            address,
            hello["state"],
            hello["directory"],
            hello["home"],
            interface,
            facts["cores"],
            facts["gpus"],
            self._find_drafter_directories(host),
        )
        self._add_row(host, "interface", f"{address} on {interface}")

    async def _reserve_port(self, replica: ReplicaSpec, key: str) -> None:
        service = replica.service
        host = replica.ranks[0]
        given_address = service.option("--host") if key in ("port", "metrics_port") else None
        address = given_address or self.layout.sites[host].address
        with self._checking(host, "ports", f"{replica.name}: {{}}"):
            port = await self._links[host].reserve_port(address, replica.ports[key], shared=service.transport != "ucx")
            self.layout.ports.setdefault(replica.name, {})[key] = port
            self._add_row(host, "ports", str(port))

    def _list_routes(self, listening: Collection[tuple[str, str]]) -> Iterator[tuple[str, str, int]]:
        """Yield (client host, server host, port) for each link. `listening` has each held port's replica and key."""
        for replica in self._cluster.replicas:
            connections = [(host, replica, "master_port") for host in replica.ranks]
            connections += [(replica.ranks[0], worker, "port") for worker in self._cluster.workers_of(replica.service)]
            if replica.service.kind == LENDER:
                connections.append((replica.ranks[0], self._cluster.borrower(replica.service), "master_port"))
            if replica.service.kind == ROUTER:
                connections += [(replica.ranks[0], group, "port") for group in self._cluster.routed_replicas]
            for host, server, key in connections:
                port = self.layout.ports.get(server.name, {}).get(key)
                can_try = (server.name, key) in listening and host in self._facts and host in self.layout.sites
                if port and can_try and host != server.ranks[0]:
                    yield host, server.ranks[0], port

    async def _check_route(self, host: str, server_host: str, port: int) -> None:
        address = self.layout.sites[server_host].address
        remedy = "open the port, or choose another `address`"
        with self._checking(host, "routes", f"to {server_host} ({address} port {port}): {{}}: {remedy}"):
            source = await self._links[host].call("reach", address=address, port=port)
            self._add_row(host, "routes", f"to {server_host} by {self._facts[host]['interfaces'].get(source, source)}")


def choose_address(cluster: ClusterSpec, host: str, interfaces: Mapping[str, str], hints: list[str]) -> str:
    """Choose an address from the host's interfaces, since its name often resolves to loopback. Raises UserError.

    `interfaces` maps each address to its interface's name. `hints` are addresses by which the host is known.
    """
    external_addresses = [address for address in interfaces if not ipaddress.ip_address(address).is_loopback]
    wanted_network = cluster.hosts[host].address or cluster.network
    if wanted_network:
        network = ipaddress.ip_network(wanted_network)
        candidates = [address for address in interfaces if ipaddress.ip_address(address) in network][:1]
    elif cluster.backend == "local" or len(cluster.hosts) == 1:
        candidates = ["127.0.0.1"]
    else:
        candidates = (
            [hint for hint in hints if hint in external_addresses][:1]
            or [address for address in external_addresses if ":" not in address]
            or external_addresses
        )
    if len(candidates) != 1:
        available = ", ".join(f"{address} ({interfaces[address]})" for address in external_addresses) or "loopback only"
        raise UserError(
            f"it has {available}{f', and not {wanted_network}' if wanted_network else ''}: "
            "choose with `address` or `network`"
        )
    return candidates[0]


def _describe_unlike_outputs(
    first: ServiceSpec, first_facts: Mapping[str, Any], second: ServiceSpec, second_facts: Mapping[str, Any]
) -> str | None:
    """Return why one group cannot answer in place of the other, given the facts of their targets.

    vLLM's groups and the hosts of earlier releases do not report all facts, and are not compared by those.
    """
    differences = {key for key in first_facts.keys() & second_facts.keys() if first_facts[key] != second_facts[key]}
    names = [first.name, second.name]
    if "is_embedding_model" in differences:
        embedder, generator = names if first_facts["is_embedding_model"] else names[::-1]
        return f"{embedder} generates no text and {generator} does"
    if "is_cross_encoder" in differences:
        reranker, embedder = names if first_facts["is_cross_encoder"] else names[::-1]
        return f"{embedder} is an embedding model and {reranker} is a reranker"
    # Within one target, `_compare_replicas` compares the weights, and lets hosts be upgraded in turn.
    has_other_weights = "digest" in differences and first.option("--target") != second.option("--target")
    gives_vectors = first_facts.get("is_cross_encoder") is False
    if gives_vectors and (has_other_weights or "pooling" in differences):
        return f"{first.name} and {second.name} give vectors that cannot be compared"
    return None
