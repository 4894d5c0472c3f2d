"""Gives a small draft model to a guest that cannot run the server's companion drafter.

A server chooses a companion only if the machines that are paired at its start can run it. One that is invited later may
have a release before 0.9, which needs llama.cpp for that. It then gets the draft model that the server would otherwise
have chosen, while the other workers keep the companion. A draft model reads only tokens, so it needs no other taps.

The guest keeps that model for as long as its link lasts, since it may come back with another release. Nothing is
downloaded before a guest has failed.
"""

from __future__ import annotations

import logging
import math
import threading
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from dspark import system
from dspark.app.joining.model_choice import GuestDrafter
from dspark.drafters.draft_window import with_draft_window
from dspark.process import logs
from dspark.startup import drafter_choice
from dspark.targets.identity import tokenizer_hash
from dspark.targets.outline import open_outline
from dspark_spark.drafting.choice.throughput import ModelQuality

if TYPE_CHECKING:
    from dspark.app.joining.offering import TaskPublisher
    from dspark.pairing.host import GuestState, Host
    from dspark.startup.pair import Pair

logger = logging.getLogger(__name__)

PATIENCE_S = 10.0
"""The time after a guest's first failure in which its own retries may still succeed."""
RETRY_INTERVAL_S = 30.0
UNKNOWN_QUALITY_ERROR = 0.5
"""The relative error of assuming that the draft model is wrong as often as the companion. Nothing predicts that."""


@dataclass(slots=True)
class _Visit:
    """What a guest has shown on one link."""

    link_number: int
    first_failure_s: float = math.inf
    has_run_companion: bool = False
    has_fallback: bool = False


class FallbackDrafter:
    """The draft model of all guests that need one. Only one thread may call it at a time, and no call blocks."""

    def __init__(self, host: Host, publisher: TaskPublisher, pair: Pair) -> None:
        self._host = host
        self._publisher = publisher
        self._pair = pair
        self._drafter: GuestDrafter | None = None
        self._download: threading.Thread | None = None
        self._next_download_s = -math.inf
        self._logged_error = ""
        self._visits: dict[bytes, _Visit] = {}

    def update(self, guest: GuestState, now_s: float) -> GuestDrafter | None:
        """Send the draft model if this guest needs it, and return it if the guest has been told to run it."""
        visit = self._follow_link(guest)
        if visit.has_fallback:
            return self._drafter
        if not self._is_needed(guest, visit, now_s):
            return None
        drafter = self._drafter
        if drafter is None:
            self._start_download_if_due(now_s)
            return None
        visit.has_fallback = True
        self._host.set_guest_task(guest.key, drafter.task)
        extra = logs.event("draft_model", worker=guest.name)
        logger.info("%s gets the draft model %s instead", guest.name, drafter.quality.name, extra=extra)
        return drafter

    def _follow_link(self, guest: GuestState) -> _Visit:
        """Return the guest's present visit. Each new one begins with the companion."""
        visit = self._visits.get(guest.key)
        if visit is not None and visit.link_number == guest.link_number:
            return visit
        if visit is not None and visit.has_fallback:
            self._host.set_guest_task(guest.key, None)
        self._visits[guest.key] = _Visit(guest.link_number)
        return self._visits[guest.key]

    def _is_needed(self, guest: GuestState, visit: _Visit, now_s: float) -> bool:
        companion = self._pair.drafter
        task = self._host.task
        if companion is None or not companion.has_fallback or guest.address is None:
            return False
        if task is None or guest.status.task != task.number:
            return False
        if guest.status.phase == "ready":
            visit.has_run_companion = True  # so a later failure has another cause
        if guest.status.phase != "failed" or visit.has_run_companion:
            return False
        visit.first_failure_s = min(visit.first_failure_s, now_s)
        return now_s >= visit.first_failure_s + PATIENCE_S

    def _start_download_if_due(self, now_s: float) -> None:
        if now_s < self._next_download_s or (self._download is not None and self._download.is_alive()):
            return
        self._next_download_s = now_s + RETRY_INTERVAL_S
        # An executor's thread would keep the process from exiting during the download.
        self._download = threading.Thread(target=self._prepare, name="fallback-drafter", daemon=True)
        self._download.start()

    def _prepare(self) -> None:
        try:
            self._drafter = self._fetch_draft_model()
        except Exception as error:  # whatever fails, the server goes on with its other workers
            if str(error) != self._logged_error:
                self._logged_error = str(error)
                message = "a machine that cannot run the drafter gets no draft model yet, because %s; trying again"
                logger.warning(message, self._logged_error)
        system.trim_heap()

    def _fetch_draft_model(self) -> GuestDrafter:
        pair = self._pair
        assert pair.drafter is not None
        target = open_outline(str(pair.outline.path))  # the verifier has released a GGUF's header
        name, spec = drafter_choice.read_small_draft_model(target)
        spec = with_draft_window(spec, pair.speculative.draft_reach)
        spec.compatibility(target, tokenizer_hash(target.tokenizer()))  # it downloads the weights
        drafter = replace(pair.drafter, config=spec)
        task = self._publisher.build_fallback(replace(pair, drafter=drafter))
        return GuestDrafter(task, drafter, ModelQuality(name, relative_error=UNKNOWN_QUALITY_ERROR))
