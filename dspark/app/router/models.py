"""Divides the router's replicas among its models, and finds the model that a request names.

Each model has a *fleet*: its replicas, with their own queue and their own vote on the model's identity. The process
that runs the router says which replicas serve which names. If it names no model, all replicas form one fleet, which
gets every request and judges the name itself.
"""

import secrets
from collections import OrderedDict
from collections.abc import Iterable, Sequence

from dspark.app.forwarding import model_choice
from dspark.app.router.control import BackendStatus, RoutedModel, RouterStatus
from dspark.app.router.fleet import FleetResources, ReplicaFleet, RouterTiming
from dspark.app.router.metrics import RouterMetrics
from dspark.app.router.stream_journal import JournalBudget
from dspark_proto.transports.secret_keys import tls_context


class RouterModels:
    """The fleets of a router. Only its event loop may use it."""

    def __init__(self, secret: str, *, moves_streams: bool = True, timing: RouterTiming | None = None) -> None:
        self.resources = FleetResources(
            router_id=secrets.token_hex(8),
            secret=secret,
            tls=tls_context(secret.encode(), "tls router", is_server=False),
            timing=timing or RouterTiming(),
            moves_streams=moves_streams,
            metrics=RouterMetrics(lambda: {fleet.name: fleet.scheduler for fleet in self.fleets}),
            journal_budget=JournalBudget(),
            homes=OrderedDict(),
        )
        self.fleets = [ReplicaFleet(self.resources)]
        """The fleets that get new requests. There is always at least one."""
        self._retired_fleets: list[ReplicaFleet] = []
        """The fleets of removed models, until their last requests have ended."""

    @property
    def only_fleet(self) -> ReplicaFleet | None:
        """The fleet that gets every request, or None if a request must name its model."""
        return self.fleets[0] if len(self.fleets) == 1 else None

    def set_replicas(self, backends: Iterable[tuple[int, str]], models: Sequence[RoutedModel] = ()) -> None:
        """Send new requests only to these (backend id, URL) pairs. Running requests are not disturbed."""
        backend_id_by_url = {url: backend_id for backend_id, url in backends}
        self.resources.replica_count = len(backend_id_by_url)
        models = models or [RoutedModel(names=[], urls=list(backend_id_by_url))]
        fleets = self._assign_fleets(models)
        for fleet, model in zip(fleets, models, strict=True):
            fleet.names = model["names"]
            fleet.set_replicas((backend_id_by_url[url], url) for url in model["urls"] if url in backend_id_by_url)
        for fleet in self.fleets:
            if fleet not in fleets:
                fleet.set_replicas([])
                fleet.scheduler.stop_queueing()  # no replica will come back for its queue
                self._retired_fleets.append(fleet)
        self._retired_fleets = [fleet for fleet in self._retired_fleets if fleet.scheduler.replicas]
        self.fleets = fleets

    def find(self, name: str) -> ReplicaFleet:
        """Return the fleet of the model that a client has named. Raises ApiError 400 or 404."""
        matches = model_choice.match_name(name, self.fleets, lambda fleet: fleet.names)
        matches = matches or [fleet for fleet in self.fleets if name.casefold() in fleet.spellings]
        if not matches:
            raise model_choice.explain_absence(name)
        if len(matches) > 1:
            raise model_choice.explain_ambiguity(name, (fleet.name for fleet in matches))
        return matches[0]

    def choose_any(self) -> ReplicaFleet:
        """Return a fleet for a route that concerns no model. Only a language model's replicas have the chat page."""
        return max(self.fleets, key=lambda fleet: (fleet.is_up, fleet.has_language_model))

    async def wait_for_reports(self) -> None:
        """Wait until each replica has been polled once, successfully or not."""
        for fleet in self.fleets:
            await fleet.wait_for_reports()

    def stop_queueing(self) -> None:
        """Divide each queue among its replicas, because the router is stopping."""
        for fleet in self.fleets:
            fleet.scheduler.stop_queueing()

    def describe(self) -> RouterStatus:
        """Return each backend's state and open requests, and the length of all queues."""
        schedulers = [fleet.scheduler for fleet in (*self.fleets, *self._retired_fleets)]
        backends: dict[int, BackendStatus] = {}
        # A draining replica and its replacement may share an id.
        for replica in (replica for scheduler in schedulers for replica in scheduler.replicas.values()):
            empty_status = BackendStatus(backend_id=replica.backend_id, is_up=False, open_requests=0)
            status = backends.setdefault(replica.backend_id, empty_status)
            status["is_up"] |= replica.is_up
            status["open_requests"] += replica.open_requests
            if replica.is_listed and replica.problem and not replica.is_up:
                status["problem"] = replica.problem
        sorted_backends = [backends[backend_id] for backend_id in sorted(backends)]
        waiting_requests = sum(len(scheduler.queue) for scheduler in schedulers)
        return RouterStatus(backends=sorted_backends, waiting_requests=waiting_requests)

    def _assign_fleets(self, models: Sequence[RoutedModel]) -> list[ReplicaFleet]:
        """Return a fleet for each model. A model keeps its fleet, and so its queue, while it keeps a name.

        The only model of a router has no names. It is recognised by its replicas when others come or go.
        """
        if len(models) == 1 and self.only_fleet:
            return [self.only_fleet]
        unclaimed_fleets = list(self.fleets)

        def claim(model: RoutedModel) -> ReplicaFleet:
            for fleet in unclaimed_fleets:
                if fleet.names and model["names"]:
                    is_same_model = not set(fleet.names).isdisjoint(model["names"])
                else:
                    is_same_model = not fleet.scheduler.replicas.keys().isdisjoint(model["urls"])
                if is_same_model:
                    unclaimed_fleets.remove(fleet)
                    return fleet
            return ReplicaFleet(self.resources)

        return [claim(model) for model in models]
