"""Gives a running verifier the checkpoints of `--weights-dir`, and serves the routes by which a trainer asks for that.

`dspark.targets.checkpoints` changes the weights, and `dspark_spark.http.trainer` keeps answers apart from that change.
This module does the rest: it clears the caches, and renews the *facts*, from which the server's identity and
fingerprint follow. The drafter, its links and the measured pass times all stay.
"""

import os
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from pathlib import Path
from typing import Protocol, runtime_checkable

import msgspec
from starlette.applications import Starlette

from dspark.app.console import say
from dspark.app.serving import checkpoint_record
from dspark.app.serving.checkpoint_record import CheckpointRecord
from dspark.errors import GroupBrokenError, UserError
from dspark.models.engines.engine import ModelEngine
from dspark.models.identity import FIRST_WEIGHTS_FACT, WEIGHTS
from dspark.models.segments import Target
from dspark.process.files.user_folders import expand_home
from dspark.targets import checkpoints
from dspark.targets.checkpoints import Checkpoint, CheckpointError
from dspark_spark.build import LoadedVerifier
from dspark_spark.engine import cache_reset
from dspark_spark.http.settings import EndpointSettings
from dspark_spark.http.trainer import api
from dspark_spark.http.trainer.dispatch import TrainerDispatch, build_trainer_app
from dspark_spark.http.trainer.gate import AnswerGate
from dspark_spark.http.trainer.routes import TrainerRoutes
from dspark_spark.requests.errors import ApiError

_PUMP_INTERVAL_S = 0.1
_EXPECTED_LOAD_BYTES_PER_S = 100e6
"""The speed of a slow disk, from which the watchdog's timeout follows."""


@runtime_checkable
class SplitTarget(Protocol):
    """A target on several processes, each of which loads its own part of a checkpoint."""

    def reload_weights(self, checkpoint: Checkpoint) -> None:
        """Give all processes the checkpoint's weights, or else none of them. Raises CheckpointError."""


class WeightUpdates:
    """The `TrainedEngine` of a server process. It outlives the engines and the rank groups that are loaded in it.

    `engine` has loaded the weights of the start. `key_file` is None on the pipes of an `LLM`, which need no key.
    The constructor raises UserError if that engine's target cannot take new weights.
    """

    def __init__(self, folder: Path, key_file: Path | None, engine: ModelEngine) -> None:
        if obstacle := checkpoints.find_obstacle(engine):
            raise UserError(obstacle, option="--weights-dir")
        self._folder = Path(os.path.realpath(expand_home(folder)))
        self._key_file = key_file
        self._first_engine = engine
        self._latest: Checkpoint | None = None
        self.state = api.CheckpointState()
        self._gate: AnswerGate | None = None
        self._was_paused = False
        """Whether generation was paused when the previous engine ended."""
        self._has_lost_checkpoint = False
        self._spark: LoadedVerifier | None = None
        self._on_new_weights: Callable[[], None] = lambda: None
        self._wrap_app: Callable[[Starlette], None] | None = None
        self._first_prefix_digest = ""
        self._first_weights_digest = ""

    @property
    def _verifier(self) -> LoadedVerifier:
        assert self._spark is not None
        return self._spark

    def attach(self, spark: LoadedVerifier, on_new_weights: Callable[[], None]) -> None:
        """Take over an engine that has not started, and give it the checkpoint of any earlier engine or process.

        Raises UserError.
        """
        self._spark = spark
        self._on_new_weights = on_new_weights
        self._first_prefix_digest = spark.engine.core.files.weights if spark.engine.core.files else ""
        self._first_weights_digest = str(spark.facts[WEIGHTS.fact])
        spark.group_facts[FIRST_WEIGHTS_FACT] = self._first_weights_digest
        try:
            checkpoint = self._reopen(self._latest) if self._latest else self._open_recorded()
            if checkpoint is not None:
                self._replace_weights(checkpoint, spark.engine.core.model)
                self._has_lost_checkpoint = False
                say(f"loaded the trainer's latest checkpoint {checkpoint.folder} again")
        except CheckpointError as error:
            say(f"warning: requests are refused until the trainer loads a checkpoint, because {error}")
            self._has_lost_checkpoint = True
            self._latest = None
        self._publish(self.state if self._latest else api.CheckpointState())

    def detach(self) -> None:
        """Drop every reference to an engine that has ended, so that its memory is free for the next."""
        if self._gate is not None:
            self._was_paused = self._gate.is_paused
        self._gate = None
        self._spark = None
        self._on_new_weights = lambda: None
        self._wrap_app = None

    def restore(self, target: Target) -> None:
        """Give the latest checkpoint to a target that replaces a lost one. Raises CheckpointError."""
        if self._latest is not None:
            self._change_target(self._reopen(self._latest), target)

    def extend_app(self, app: Starlette, settings: EndpointSettings) -> None:
        """Add the trainer's routes and the gate to an application. All applications of an engine share them."""
        if self._wrap_app is None:
            gate = AnswerGate(settings, self._verifier.engine.cancel)
            gate.is_paused = self._was_paused
            gate.has_lost_checkpoint = self._has_lost_checkpoint
            self._gate = gate
            trainer_app = build_trainer_app(TrainerRoutes(self, gate), settings, self._key_file)
            self._wrap_app = lambda app: app.add_middleware(TrainerDispatch, trainer_app=trainer_app, gate=gate)
        self._wrap_app(app)

    # The methods of a `TrainedEngine`.

    @property
    def stores_prefixes(self) -> bool:
        return self._verifier.engine.core.files is not None

    def open_checkpoint(self, weights_path: str) -> Checkpoint:
        folder = Path(os.path.realpath(self._folder / weights_path))
        if not folder.is_relative_to(self._folder):
            raise CheckpointError(f"it is not within --weights-dir: save it in {self._folder}")
        if not os.path.isdir(folder):
            raise CheckpointError(f"{folder} is no folder: name one, relative to --weights-dir or absolute")
        checkpoint = checkpoints.open_checkpoint(self._first_engine, folder)
        if (loaded := self._latest) is not None:
            checkpoints.refuse_partial_overwrite(checkpoint, loaded)
        checkpoints.compare_tokens(checkpoint, self._verifier.tokenizer)
        return checkpoint

    def has_weights_of(self, checkpoint: Checkpoint) -> bool:
        return checkpoint.weights_digest == self._verifier.facts[WEIGHTS.fact]

    def load(self, checkpoint: Checkpoint) -> Future[None]:
        expected_s = checkpoint.engine.weight_bytes() / _EXPECTED_LOAD_BYTES_PER_S
        return self._verifier.engine.call_with_target(
            lambda target: self._replace_weights(checkpoint, target), expected_s
        )

    def record(self, checkpoint: Checkpoint, serial: int) -> None:
        self._latest = checkpoint
        self._has_lost_checkpoint = False
        if self._gate is not None:
            self._gate.has_lost_checkpoint = False
        weights_path = checkpoint.folder.relative_to(self._folder).as_posix()
        self._publish(api.CheckpointState(serial, weights_path))
        record = CheckpointRecord(self._first_weights_digest, checkpoint.weights_digest, serial, weights_path)
        try:
            checkpoint_record.write(record)
        except OSError as error:
            message = f"the new weights serve, but a restart would lose them ({error}): mend that, and load them again"
            raise ApiError(500, message, type="api_error", code="checkpoint_not_recorded") from None

    def reset_prefix_cache(self, *, resets_running: bool) -> Future[bool]:
        core = self._verifier.engine.core

        def reset(_target: Target) -> bool:
            if core.scheduler.running and not resets_running:
                return False
            cache_reset.clear_prefix_cache(core)
            return True

        return self._verifier.engine.call_with_target(reset)

    # The work in the engine's thread.

    def _replace_weights(self, checkpoint: Checkpoint, target: Target) -> None:
        """Change the weights, and all that follows from them. Raises CheckpointError and GroupBrokenError."""
        spark = self._verifier
        core = spark.engine.core
        try:
            handshake_name = checkpoint.engine.source.identity()
        except (UserError, OSError) as error:
            raise CheckpointError(str(error)) from None
        try:
            self._change_target(checkpoint, target)
            self._latest = checkpoint
            spark.facts.update({WEIGHTS.fact: checkpoint.weights_digest, "target_identity": handshake_name})
            self._on_new_weights()
            cache_reset.clear_prefix_cache(core)
            # The first digest also covers the config, which stays.
            cache_reset.rename_stored_prefixes(core, f"{self._first_prefix_digest} {checkpoint.weights_digest}")
        except CheckpointError, GroupBrokenError:
            raise
        except Exception as error:
            spark.engine.fail(error)  # the weights may be a mixture, or the caches stale
            raise

    def _change_target(self, checkpoint: Checkpoint, target: Target) -> None:
        """Change only the target's weights, and meanwhile answer the draft workers, which would drop a silent link."""

        def change() -> None:
            if isinstance(target, SplitTarget):
                target.reload_weights(checkpoint)
            else:
                slot_tokens = self._verifier.load_target.slot_tokens
                commit = checkpoints.stage_weights(checkpoint, target, lambda engine: engine.load(slot_tokens))
                commit()

        link = self._verifier.engine.link
        with ThreadPoolExecutor(1, "dspark-weights") as executor:
            changing = executor.submit(change)
            while wait([changing], _PUMP_INTERVAL_S).not_done:
                if link is not None:
                    link.pump()
        changing.result()

    def _reopen(self, checkpoint: Checkpoint) -> Checkpoint:
        return checkpoints.open_checkpoint(self._first_engine, checkpoint.folder, checkpoint.weights_digest)

    def _open_recorded(self) -> Checkpoint | None:
        """Return the checkpoint of this replica's previous process, and adopt its state. Raises CheckpointError."""
        record = checkpoint_record.read(self._first_weights_digest)
        if record is None:
            return None
        self.state = api.CheckpointState(record.serial, record.weights_path)
        folder = self._folder / record.weights_path
        return checkpoints.open_checkpoint(self._first_engine, folder, record.weights_digest)

    def _publish(self, state: api.CheckpointState) -> None:
        self.state = state
        self._verifier.group_facts[api.CHECKPOINT_FACT] = msgspec.to_builtins(state)
