"""Gives a small draft model to a guest that cannot run the server's companion drafter.

A server chooses a companion only if the machines that are paired at its start can run it. One that is invited later may
have a release before 0.9, which needs llama.cpp for that. It then gets the draft model that the server would otherwise
have chosen, while the other workers keep the companion. A draft model reads only tokens, so it needs no other taps.

The guest keeps that model until the server ends. Nothing is downloaded before a guest has failed.
"""

from __future__ import annotations

import logging
import threading
from dataclasses import replace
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

UNKNOWN_QUALITY_ERROR = 0.5
"""The relative error of assuming that the draft model is wrong as often as the companion. Nothing predicts that."""


class FallbackDrafter:
    """The draft model of all guests that need one. Only one thread may call it at a time, and no call blocks."""

    def __init__(self, host: Host, publisher: TaskPublisher, pair: Pair) -> None:
        self._host = host
        self._publisher = publisher
        self._pair = pair
        self._drafter: GuestDrafter | None = None
        # An executor's thread would keep the process from exiting during the download.
        self._download = threading.Thread(target=self._prepare, name="fallback-drafter", daemon=True)
        self._capable_keys: set[bytes] = set()
        """The keys of the guests that have run the companion. A later failure of theirs has another cause."""
        self._served_keys: set[bytes] = set()

    def update(self, guest: GuestState) -> GuestDrafter | None:
        """Send the draft model if this guest needs it, and return it if the guest has been told to run it."""
        if guest.key in self._served_keys:
            return self._drafter
        if not self._is_needed_by(guest):
            return None
        if self._download.ident is None:
            self._download.start()
        drafter = self._drafter
        if drafter is not None:
            self._served_keys.add(guest.key)
            self._host.set_guest_task(guest.key, drafter.task)
            extra = logs.event("draft_model", worker=guest.name)
            logger.info("%s gets the draft model %s instead", guest.name, drafter.quality.name, extra=extra)
        return drafter

    def _is_needed_by(self, guest: GuestState) -> bool:
        companion = self._pair.drafter
        task = self._host.task
        if companion is None or not companion.has_fallback or task is None or guest.status.task != task.number:
            return False
        if guest.status.phase == "ready":
            self._capable_keys.add(guest.key)
        return guest.status.phase == "failed" and guest.key not in self._capable_keys

    def _prepare(self) -> None:
        try:
            self._drafter = self._fetch_draft_model()
        except Exception as error:  # whatever fails, the server goes on with its other workers
            logger.warning("a machine that cannot run the drafter gets no draft model instead, because %s", error)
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
