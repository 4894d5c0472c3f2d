"""Loads the drafter late, and in the server's own process, when `dspark run` starts a server for a single answer.

A drafter usually runs in a worker process, whose start would add 50 % to the start-up's CPU time. Drafts cannot speed
up the first token, so here the drafter loads only once the answer has begun. The *link* is the server's connection to a
worker.
"""

import os
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from dspark.app.options import llama_options
from dspark.app.serving import pinned_names, process_setup, worker_setup
from dspark.app.serving.model_setup import ResolvedModel
from dspark.models.engines.engine import PACKED
from dspark.startup.settings import AnswerMemoryOptions, DraftingOptions, LinkOptions, WorkerHttp
from dspark_proto.transports.inproc import IN_PROCESS

if TYPE_CHECKING:
    from dspark_spark.engine.runner import EngineRunner


def can_load_late(model: ResolvedModel) -> bool:
    """Return whether dspark has chosen the drafter, and the packed engine computes both it and the target.

    A drafter that the user names must load at the start, so that its failure ends the start. llama.cpp and torch may
    abort the process, so they always run in a separate worker.
    """
    from dspark.drafters.blocks import packed_drafter
    from dspark.drafters.blocks.dspark_checkpoint import CheckpointSpec
    from dspark.drafters.draft_model import ModelSpec

    pair = model.pair
    if pair.drafter is None or pair.is_named or not pair.drafts_locally or pair.engine.name != PACKED:
        return False
    drafter_config = pair.drafter.config
    options = process_setup.draft_engine_options(model.requested)
    if isinstance(drafter_config, ModelSpec):
        return drafter_config.engine(options).name == PACKED
    return (
        isinstance(drafter_config, CheckpointSpec)
        and options.packed
        and packed_drafter.is_supported(drafter_config.network)
    )


class LateDrafter:
    """Holds the `worker` of a model for which `can_load_late` is true, and decides when it loads."""

    def __init__(self, model: ResolvedModel, drafting: DraftingOptions, remembering: AnswerMemoryOptions) -> None:
        from dspark_workers.in_process import IndependentWorker

        pair = model.pair
        assert pair.drafter is not None
        self._make_settings = partial(
            worker_setup.worker_settings,
            llama_options.for_local_worker(model.child_options),
            worker_setup.drafting_for(pair, drafting),
            LinkOptions(),
            WorkerHttp(),
            Path(pinned_names.of_drafter(pair.drafter)),
            IN_PROCESS,
            os.getpid(),  # a worker with a parent takes the server's context length and slots
            remembering,
        )
        self.worker = IndependentWorker()
        self._is_pending = True

    def load_once_decoding(self, runner: EngineRunner, timeout_s: float) -> None:
        """Have the engine's thread load the drafter after its first decode pass, unless the answer ends there."""
        from dspark_spark.drafting.draft_link import DraftLink

        link = runner.link
        assert isinstance(link, DraftLink)

        def load_if_due() -> None:
            if self._is_pending and runner.decode_pass_count and runner.core.scheduler.running:
                self._is_pending = False
                try:
                    with runner.expecting(timeout_s):
                        self.worker.build(self._make_settings())
                except Exception as error:  # the answer continues, and the chat shows this error afterwards
                    link.load_error = f"it does not load: {str(error) or type(error).__name__}"
                else:
                    link.has_worker = True

        link.has_worker = False
        runner.on_delivered.append(load_if_due)
