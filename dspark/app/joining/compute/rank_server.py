"""Serves a target that fits only into the memory of two tensor-parallel ranks.

The guest and its share are fixed for the server's lifetime. While it is away, a placeholder server answers 503.
"""

from __future__ import annotations

import logging
import time
from contextlib import closing
from dataclasses import replace

from dspark.app.joining.compute.layouts import RankLayout
from dspark.app.joining.compute.oversized import FixedSplit
from dspark.app.joining.compute.partner import Guests
from dspark.app.joining.compute.partners import PartnerLostError, Partners
from dspark.app.joining.compute.refusing import refuse_offers
from dspark.app.joining.compute.roster import Roster
from dspark.app.serving import groups
from dspark.app.serving.endpoints import Endpoint
from dspark.app.serving.recovery import RETRY_INTERVAL_S, RecoveringServer
from dspark.app.serving.verifier_setup import Verifier
from dspark.errors import GroupBrokenError, UserError
from dspark.models.config import ModelConfigError
from dspark.process import logs
from dspark_proto.join.messages import COMPUTE

logger = logging.getLogger(__name__)

POLL_INTERVAL_S = 0.2


class RankServer(RecoveringServer):
    """Serves with the guest, and forms the group again whenever that is back. Raises UserError if it is revoked."""

    def __init__(self, guests: Guests, split: FixedSplit, verifier: Verifier, endpoint: Endpoint) -> None:
        super().__init__(verifier, endpoint, what="the model")
        assert isinstance(split.layout, RankLayout)
        self._guests = guests
        self._layout = split.layout
        self._host_speed = split.host_speed
        (self._wanted,) = split.layout.guests
        self.placeholder.start(f"waiting for {self._wanted.name}, which holds a share of it")

    def wait_for_parts(self) -> None:
        wanted = self._wanted
        while guest := next((one for one in self._guests.host.guests if one.key == wanted.key), None):
            if COMPUTE in guest.services:
                self._guest = guest
                return
            time.sleep(POLL_INTERVAL_S)
        remedy = "start again with --invite"
        raise UserError(f"the model does not fit without {wanted.name}, whose pairing has ended: {remedy}")

    def serve_until_loss(self) -> None:
        engine = self.verifier.model.pair.engine
        stops_drafting = self.verifier.drafts_locally
        partners = Partners(self._guests, engine, Roster({}), stops_drafting=stops_drafting, retries_at_once=True)
        try:
            self._serve_with(partners)
        except Exception as error:
            partners.close(str(error))
            raise
        finally:
            partners.close()

    def plan_retry(self, error: Exception) -> float | None:
        if isinstance(error, ModelConfigError):
            return None
        name = self._wanted.name
        reason = error.cause if isinstance(error, PartnerLostError) else str(error)
        self.placeholder.reason = f"{name}, which holds a share of it, does not compute, because {reason}"
        message = "%s does not compute, because %s; answering 503 until it is back"
        logger.error(message, name, reason, extra=logs.event("compute_lost", guest=name))
        return 1.0 if isinstance(error, GroupBrokenError) else RETRY_INTERVAL_S

    def _serve_with(self, partners: Partners) -> None:
        def on_progress(note: str) -> None:
            self.placeholder.reason = note

        if not partners.measure_all([self._guest], lambda partner: (partner.measure_link(), self._host_speed)):
            raise UserError(partners.roster.describe(self._guest.key))
        layout = replace(self._layout, guests=(partners.machines[self._guest.key],))
        partners.fetch(layout, on_progress)
        with closing(partners.start(layout)) as group:
            spark = self.verifier.load(group)
            partners.remember(layout)
            partners.roster.publish_in(spark.group_facts)
            partners.report_computing(layout, ", which does not fit this machine alone")
            reason = f"the server's memory was planned for {layout}: start it again to use further machines"
            with refuse_offers(self._guests.host, partners.roster, reason, self._guest.key):
                groups.serve_group(group, spark, self.verifier, self.endpoint, self.placeholder)
