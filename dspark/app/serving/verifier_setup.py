"""Configures, loads and serves the verifier.

There are two kinds of engine: `spark.engine` schedules the requests, and `pair.engine` is the backend that computes the
model, such as the *packed* engine, dspark's CPU kernels.
"""

import math
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from copy import replace
from typing import TYPE_CHECKING

from dspark import system
from dspark.app.console import say
from dspark.app.serving import cores, endpoints, worker_setup
from dspark.app.serving.late_drafter import LateDrafter
from dspark.app.serving.local_worker import (
    START_TIMEOUT_S,
    LocalWorker,
    LocalWorkers,
    WorkerSlowError,
    WorkerStartError,
)
from dspark.app.serving.model_setup import ResolvedModel
from dspark.errors import WeightsChangedError
from dspark.models.engines.engine import PACKED, ModelEngine
from dspark.models.files import kept_files
from dspark.process.children import link as parent_link
from dspark.process.hardware.device_health import check_device
from dspark.process.memory import garbage
from dspark.startup.settings import (
    DecodingOptions,
)
from dspark.startup.settings.verifier import VerifierOptions

if TYPE_CHECKING:
    from dspark.app.serving.weight_updates import WeightUpdates
    from dspark.parallel.group import RankGroup
    from dspark.startup.cache_limits import CacheLimits
    from dspark.startup.pair import ModelPair
    from dspark_spark.build import LoadedVerifier, SparkSettings
    from dspark_spark.drafting.choice.machines import DraftingMachine
    from dspark_spark.engine.runner import EngineRunner
    from dspark_spark.engine.settings import EngineSettings
    from dspark_spark.requests.defaults import SamplingDefaults
    from dspark_spark.stages.pipeline import Pipeline

WEIGHTS_CHECK_INTERVAL_S = 1.0
"""The time between two checks of the weight files. Each file costs a system call, which is too much for every step."""
_EXPECTED_READ_BYTES_PER_S = 100e6
"""The speed of a slow disk. It sets the watchdog's timeout while a weight file is read for a check."""


class VerifierRunner:
    """Loads and serves a model. Both happen again after a rank or an RPC server was lost."""

    def __init__(
        self,
        model: ResolvedModel,
        options: VerifierOptions,
        sampling_defaults: SamplingDefaults,
        local_workers: Sequence[LocalWorker] = (),
        list_paired_machines: Callable[[], Sequence[DraftingMachine]] | None = None,
        late_drafter: LateDrafter | None = None,
    ) -> None:
        self.model = model
        self._late_drafter = late_drafter
        self.options = options
        self.has_served = False
        self.weight_updates: WeightUpdates | None = None
        """What gives the target a trainer's checkpoints, with --weights-dir."""
        self._sampling_defaults = sampling_defaults
        self._local_workers = LocalWorkers(list(local_workers)) if local_workers else None
        self._starting_workers = list(local_workers)
        self._list_paired_machines = list_paired_machines

    @property
    def drafts_locally(self) -> bool:
        """Whether this machine has worker processes that can draft."""
        return self._local_workers is not None

    def accept_weights(self, endpoint: endpoints.BoundEndpoint) -> None:
        """Let a trainer replace the target's weights, if the endpoint has --weights-dir. Raises UserError."""
        if (folder := endpoint.http.weights_dir) is not None:
            from dspark.app.serving.weight_updates import WeightUpdates

            key_file = None if endpoint.transport else endpoint.http.weights_key_file
            self.weight_updates = WeightUpdates(folder, key_file, self.model.pair.engine)

    @parent_link.loading()
    def load(
        self,
        group: RankGroup | Pipeline | None = None,
        stage_layers: Sequence[range] = (),
        limits: CacheLimits | None = None,
    ) -> LoadedVerifier:
        """Load the target, as rank 0 of `group` if there is one. The first load also waits for the local workers.

        `limits` are the cache limits of the group's machines, and replace the sizes of the memory plan.
        `stage_layers` has the layers of each pipeline stage, if they have been divided already.
        """
        in_process_worker = worker_setup.in_process_worker(self.model, self.options.drafting, self.options.remembering)
        if self._late_drafter:
            in_process_worker = self._late_drafter.worker
        settings = replace(
            spark_settings(self.model, self.options),
            local_drafter=self._local_workers or in_process_worker,
            list_paired_machines=self._list_paired_machines,
            group=group,
            stage_layers=stage_layers,
            cache_sizes=self.model.cache_sizes,
        )
        if limits is not None:
            settings = replace(settings, engine=replace(settings.engine, cache_limits=limits))
        spark = load_spark(self.model.pair, settings)
        weights_watch = _WeightsWatch(self.model.pair.engine, spark.engine)
        spark.engine.on_delivered.append(weights_watch.poll)
        if (prefix_files := spark.engine.core.files) is not None:
            prefix_files.are_weights_intact = weights_watch.are_loaded_weights_intact
        if group is None:
            self._restore_profile(spark)
        if self.weight_updates is not None:
            self.weight_updates.attach(spark, on_new_weights=weights_watch.stop)
        spark.engine.profiles_while_idle = not self.options.single_answer
        if self._late_drafter:
            self._late_drafter.load_once_decoding(spark.engine, START_TIMEOUT_S)
        deadline_s = time.monotonic() + START_TIMEOUT_S
        while self._starting_workers:
            self._await_worker(self._starting_workers.pop(), deadline_s)
        return spark

    def _restore_profile(self, spark: LoadedVerifier) -> None:
        """Give the planner, which chooses the number of draft tokens, the forward-pass times of earlier starts.

        Only the packed engine stores them. Other engines' times also depend on GPUs, drivers and offloaded layers.
        """
        from dspark_spark.engine.pacing.stored_profile import StoredProfile

        planner = spark.engine.core.planner
        if planner is None or spark.facts["engine"] != "packed":
            return
        model_facts = [
            spark.facts[name] for name in ("weights_digest", "kernels", "dtype", "quantization", "kv_cache_dtype")
        ]
        machine_facts = [cores.cpu_name(), len(system.allowed_cpus()), self.model.pair.engine.options.threads]
        planner.stored_profile = StoredProfile(repr([model_facts, machine_facts]).encode())

    def _await_worker(self, worker: LocalWorker, deadline_s: float) -> None:
        """Wait until a local worker is ready. Its failure ends the start only if an option of the user has caused it.

        Such options are a named drafter, and a `--dtype` that needs torch, which `make serve` installs after the error.
        A worker that is still loading at the deadline has not failed: its link comes up once it listens.
        """
        assert self._local_workers is not None
        try:
            worker.wait_ready(deadline_s - time.monotonic())
        except WorkerSlowError:
            say(f"warning: the drafter is still loading after {START_TIMEOUT_S:.0f} s: it will draft once it is ready")
        except WorkerStartError as error:
            dtype_needs_torch = self.model.requested.dtype != "auto" and error.needs_torch
            if self.model.pair.is_named or dtype_needs_torch:
                raise
            self._local_workers.drop(worker)
            say(f"warning: answers are unchanged but may be slower until the next start, because {error}")

    def serve(self, spark: LoadedVerifier, endpoint: endpoints.BoundEndpoint) -> None:
        """Answer requests until a signal arrives or the engine fails."""
        self.has_served = True
        if self._late_drafter or (self._local_workers and not self._local_workers.is_ready):
            endpoint = replace(endpoint, waits_for_worker=False)
        if self.weight_updates is not None:
            endpoint = replace(endpoint, extend_app=self.weight_updates.extend_app)
        endpoints.serve_endpoint(spark, endpoint, self._sampling_defaults, self.options.security.tls)


class _WeightsWatch:
    """Warns once if the target's file is overwritten, or fails the engine if the loaded target still reads that file.

    The packed engine has a copy of all weights but an n-gram table, so it can continue until the next load.
    """

    def __init__(self, engine: ModelEngine, runner: EngineRunner) -> None:
        self._path = engine.source.path
        self._reads_files = engine.name != PACKED or engine.source.config.ngrams is not None
        self._runner = runner
        self._is_overwritten = False
        self._check_at_s = -math.inf
        self._background_check: threading.Thread | None = None

    def stop(self) -> None:
        """Watch no longer, because the target has got other weights, and has copied them whole."""
        self._reads_files = False
        self._check_at_s = math.inf

    def poll(self) -> None:
        """Check the files if that is due. The engine calls this in each step."""
        now_s = time.monotonic()
        if now_s < self._check_at_s or self._is_overwritten:
            return
        self._check_at_s = now_s + WEIGHTS_CHECK_INTERVAL_S
        unchecked_bytes = kept_files.count_unchecked_bytes(self._path)
        if not unchecked_bytes:
            self._check()
        elif self._reads_files:  # no further pass may run until the weights are known to be the same
            with self._runner.expecting(unchecked_bytes / _EXPECTED_READ_BYTES_PER_S):
                self._check()
        elif self._background_check is None or not self._background_check.is_alive():
            self._background_check = threading.Thread(target=self._check_until_closed, daemon=True)
            self._background_check.start()

    def are_loaded_weights_intact(self) -> bool:
        """Return whether the loaded target still computes with the original weights. Any thread may call this."""
        if not self._reads_files:
            return True
        self._check()
        return not self._is_overwritten

    def _check_until_closed(self) -> None:
        with suppress(ValueError):  # the server has stopped and closed its files
            self._check()

    def _check(self) -> None:
        try:
            kept_files.check(self._path)
        except WeightsChangedError as error:
            if self._is_overwritten:
                return
            self._is_overwritten = True
            if self._reads_files:
                self._runner.fail(error)
            else:
                say(f"warning: {error}. Until then, the weights in memory answer.")


def spark_settings(model: ResolvedModel, options: VerifierOptions) -> SparkSettings:
    """Return the settings of a verifier that has no local drafter, paired machines or further ranks yet."""
    from dspark_spark.build import SparkSettings

    return SparkSettings(options, model.requested, engine_settings(model, options.decoding), model.image_encoder)


def engine_settings(model: ResolvedModel, decoding: DecodingOptions) -> EngineSettings:
    """Return the settings of the verifier's scheduler and caches."""
    from dspark_spark.engine.settings import EngineSettings

    return EngineSettings(
        slots=model.shape.slots,
        max_context=model.shape.max_context,
        max_num_batched_tokens=model.pair.engine.prefill_chunk_tokens(),
        kv_cache_tokens=model.kv_cache_tokens,
        prefix_cache_gib=model.prefix_cache_gib,
        cache_limits=model.cache_limits,
        enable_prefix_caching=model.requested.enable_prefix_caching,
        audit_rate=decoding.audit_rate,
        adaptive_depth=decoding.adaptive_depth,
        request_groups=decoding.request_groups.number,
    )


def load_spark(pair: ModelPair, settings: SparkSettings) -> LoadedVerifier:
    """Load the target and open the links to its workers, each of which comes up by itself once it answers.

    If an optional drafter in the target's process fails to load, the target is loaded again without it.
    """
    from dspark.startup.plan import DrafterFallback, choose_drafter_fallback
    from dspark_spark.build import LocalDrafterError, build

    garbage.age_existing_objects()
    check_device(pair.engine.options.device)
    try:
        return build(pair, settings)
    except LocalDrafterError as error:
        if pair.is_named or not (pair.in_process or pair.drafts_in_round):
            raise
        drafter_kind = pair.in_process.graph.drafter_type.value if pair.in_process else "drafter"
        reason = f"the {drafter_kind} does not load beside the target ({error})"
        settings = replace(settings, loaded_ranks=error.loaded_ranks)

    garbage.collect_all()
    if choose_drafter_fallback(settings.has_remote_workers) is DrafterFallback.REMOTE_ONLY:
        say(f"warning: only other machines will draft, because {reason}")
    else:
        pair = pair.with_prompt_lookup(reason, say)
    engine_options = pair.engine.options
    pair.engine.options = replace(engine_options, with_head=False)
    try:
        return build(pair, replace(settings, local_drafter=None))
    finally:
        pair.engine.options = engine_options  # a load after a lost RPC server tries the drafter again
