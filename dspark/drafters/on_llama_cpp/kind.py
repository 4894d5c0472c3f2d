"""The drafter kind for llama.cpp's GGUF drafters: MTP heads, Gemma 4's assistant, EAGLE-3, DSpark and DFlash.

This module implements `dspark.drafters.kind.DrafterKind`, for any `method`, since a GGUF says what it holds. A drafter
runs either in a worker, or *beside* a llama.cpp target in the server's process. It reads taps. A *companion* is a
drafter's GGUF that is published next to the model's.

A worker on a CPU computes DSpark and DFlash on dspark's packed engine (`on_packed`), and llama.cpp computes the rest.
Qwen's MTP heads also belong to the kind `mtp`. They have the same identity in both kinds, so the server and its worker
need not use the same kind.

An abort of llama.cpp would end the server, so dspark first builds each drafter's graph in a child process (a *probe*).
For an MTP head that dspark chose by itself, the probe also runs one pass, if the file fits the free RAM. A success is
cached, and after a failed pass dspark falls back to prompt lookup.
"""

import logging
from contextlib import nullcontext, suppress
from copy import replace
from pathlib import Path
from typing import NoReturn

from msgspec import Struct

from dspark.drafters import unknown
from dspark.drafters.blocks.gguf_drafter import GgufDrafter
from dspark.drafters.draft_window import MIN_DRAFT_WINDOW, limit_to_window
from dspark.drafters.kind import Drafter, LoadSettings, RequiredTensors, build_compatibility
from dspark.drafters.mtp import companion
from dspark.drafters.mtp import kind as mtp
from dspark.drafters.on_llama_cpp import finding, graph, known_keys, loading, on_packed, standalone, weight_check
from dspark.drafters.on_llama_cpp.finding import DrafterFile
from dspark.drafters.on_llama_cpp.graph import LlamaDrafterGraph, LlamaDrafterType
from dspark.models import families
from dspark.models.config import DecoderConfig, ModelConfigError, TargetSizes, add_path_to_errors
from dspark.models.engines.engine import LLAMA, ModelEngine, ModelEngineOptions
from dspark.models.engines.footprint import Footprint
from dspark.models.engines.llama_cpp import llama_install, offload, probe
from dspark.models.files import kept_files
from dspark.models.files.gguf_container import gguf_paths
from dspark.models.files.gguf_source import GgufFile
from dspark.models.files.gguf_target import GgufSource
from dspark.models.files.tensor_names import OUTSIDE_LAYERS
from dspark.models.files.weight_digests import file_digest
from dspark.process.memory import host_memory
from dspark.targets.outline import TargetOutline, tensor_filter
from dspark_proto import Compatibility

logger = logging.getLogger(__name__)

METHOD = None
DEFAULT_PASSES = 3
"""The default number of drafts in a round, for a drafter that takes one pass for each."""


class GraphSpec(Struct, frozen=True):
    """The `DrafterSpec` of a drafter in one of llama.cpp's layouts."""

    location: Path
    found: DrafterFile
    """The GGUF to which the name `location` was resolved."""
    graph: LlamaDrafterGraph
    embedding_bytes: int
    """An upper bound on the size of the target's embedding or LM head."""
    draft_window: int | None
    beside: ModelEngine | None = None
    """The target's engine, if the drafter runs in the target's process."""
    packed: GgufDrafter | None = None
    """The drafter as the packed engine reads it, if that engine can compute it."""
    packed_obstacle: str = ""
    """Why the packed engine cannot compute this DSpark or DFlash drafter."""
    default_support: None = None

    @property
    def sliding_window(self) -> int | None:
        """The attention's sliding window, if the packed engine supports the drafter."""
        return self.packed.config.sliding_window if self.packed else None

    @property
    def vocab_size(self) -> int:
        return self.graph.vocab_size

    @property
    def target_layer_ids(self) -> tuple[int, ...]:
        return self.graph.taps

    @property
    def tap_width(self) -> int:
        return self.graph.tap_width

    @property
    def max_depth(self) -> int:
        return self.graph.depth

    @property
    def default_depth(self) -> int:
        return min(DEFAULT_PASSES, self.graph.depth) if self.in_passes else self.graph.depth

    @property
    def max_context(self) -> int:
        return self.graph.max_context

    @property
    def in_passes(self) -> bool:
        """Whether the drafter takes one pass for each draft, instead of one pass for a whole block."""
        return self.graph.in_passes

    @property
    def description(self) -> str:
        """A phrase for messages that describes a drafter which is bundled with the target."""
        return f"{self.graph.drafter_type.value} in the target's {self.found.place}"

    @property
    def pinned_location(self) -> Path:
        """The drafter's name, with any companion's exact path, since a later search might find another file."""
        if not self.found.place or self.found.model is not None:
            return self.location
        # Without the prefix, a file that also has a model's layers would be taken for a draft model.
        is_head = self.graph.drafter_type is LlamaDrafterType.HEAD
        return Path(f"{mtp.PREFIX}{self.found.path}") if is_head else self.found.path

    @property
    def is_pending_companion(self) -> bool:
        """Whether the drafter is a companion file of which only the header has been read."""
        return bool(self.found.place) and self.found.located is not None

    @property
    def is_inside(self) -> bool:
        """Whether the drafter's weights are loaded as part of the target."""
        return self.beside is not None and loading.is_inside(self.graph, self.beside)

    def check_runs_in_worker(self) -> None:
        """Raise ModelConfigError unless the drafter can run in another process than its target."""
        if self.graph.drafter_type is LlamaDrafterType.ASSISTANT:
            raise ModelConfigError(
                f"{self.location} is Gemma 4's assistant, which reads the target's cache, so no worker can run it: use "
                f"`dspark serve --engine {LLAMA}` with one of --workers, or name another drafter"
            )

    def colocate_with(self, target: ModelEngine) -> GraphSpec:
        """Return the spec for running in the process of a target on llama.cpp.

        Raises ModelConfigError unless llama.cpp can run the two together.
        """
        self._check_taps(target)
        self._probe_with(target)
        return replace(self, beside=target)

    def check_worker_for(self, target: ModelEngine, options: ModelEngineOptions) -> None:
        """Raise ModelConfigError unless a worker with these options can draft from this target's taps."""
        self._check_taps(target)
        if not self.runs_packed(options):
            self.check_library()
        if self.packed is None and not self.graph.is_head:  # nothing has checked its tensors yet
            self._probe_with(target)

    def check_weights(self) -> None:
        """Raise ModelConfigError for damage that the header does not show. This reads the whole downloaded file."""
        if self.packed and self.beside is None:
            _ = self.packed.draft_ids  # Reading the property validates the vocabulary map.
        weight_check.check_finite(self.graph.file.container)

    def _probe_with(self, target: ModelEngine) -> None:
        paths = target.source.path, self.graph.file.path
        identity = "".join(file_digest(gguf_paths(path)) for path in paths)
        probe.check_drafter(*paths, identity, is_head=self.graph.is_head)

    def _check_taps(self, target: ModelEngine) -> None:
        if missing_layers := [layer for layer in self.graph.taps if layer not in target.description.tap_layers]:
            raise ModelConfigError(f"it reads layers {missing_layers}, of which the engine {target.name} gives no taps")

    def runs_packed(self, options: ModelEngineOptions) -> bool:
        """Return whether a worker with these options computes the drafter on the packed engine."""
        return self.packed is not None and self.beside is None and on_packed.is_preferred(self.graph, options)

    def check_library(self) -> None:
        """Raise ModelConfigError unless llama.cpp is installed."""
        if reason := llama_install.obstacle():
            message = f"the {self.graph.drafter_type.value} {self.location} needs the engine {LLAMA}, but {reason}"
            if self.packed_obstacle:
                message += f"; the packed engine refuses it, because {self.packed_obstacle}"
            raise ModelConfigError(message)

    def try_pass(self) -> None:
        """Run a pass of a downloaded MTP head in a child process. Raises ModelConfigError if llama.cpp aborts.

        The child reads the whole file, so this is skipped unless the page cache can keep that for the real load.
        """
        paths = gguf_paths(self.graph.file.path)
        is_mtp_head = self.graph.drafter_type is LlamaDrafterType.HEAD
        if is_mtp_head and sum(path.stat().st_size for path in paths) < host_memory.free_bytes():
            probe.try_head(paths[0], file_digest(paths))

    def footprint(self, options: ModelEngineOptions) -> Footprint:
        if self.packed and self.runs_packed(options):
            return limit_to_window(self, on_packed.footprint(self.graph, self.packed, options, self.embedding_bytes))
        self.check_library()
        return limit_to_window(self, loading.footprint(self.graph, options, self.beside, self.embedding_bytes))

    def download(self) -> None:
        if self.found.located is not None:
            self.found.located.download()

    def required_tensors(self, target: TargetOutline) -> RequiredTensors:
        self.check_runs_in_worker()
        self.download()
        drafter = self.graph
        # A machine without llama.cpp computes Qwen's head itself, with the target's matrices.
        borrowed_names = (
            (graph.EMBEDDING, graph.LM_HEAD) if families.has_mtp(drafter.architecture) else drafter.borrowed_tensors
        )
        is_target_tensor = tensor_filter(
            target, [OUTSIDE_LAYERS[standalone.source_of(name, target)] for name in borrowed_names]
        )
        is_head = drafter.drafter_type is LlamaDrafterType.HEAD
        return RequiredTensors(self.found.path, drafter.reads, is_target_tensor, is_head)

    def compatibility(self, target: TargetOutline, tokenizer_hash: bytes) -> Compatibility:
        self.download()
        digest_whole_files = target.digest_whole_files
        is_partial = digest_whole_files and self.found.model is not None
        drafter_file = finding.find(self.location.as_posix(), partial_download=False) if is_partial else self.found
        digest = kept_files.read(drafter_file.path, lambda path: file_digest(gguf_paths(path), digest_whole_files))
        return build_compatibility(self, target, tokenizer_hash, digest)


def claims(where: str) -> bool:
    """Return whether the name stands for a drafter that only llama.cpp can run."""
    with suppress(ModelConfigError):  # another kind says what is wrong
        if where.startswith(mtp.PREFIX):
            return finding.may_bundle(*finding.open_bundling_model(where))
        if finding.names_bundled(where):
            return True
        if (drafter := finding.find_standalone(where)) and (form := graph.drafter_type_of(drafter.file)):
            has_native_mtp = finding.has_native_mtp(drafter.file)
            return form is not LlamaDrafterType.HEAD or (companion.is_companion(drafter.file) and not has_native_mtp)
    return False


def should_run_mtp(where: str, options: ModelEngineOptions) -> bool:
    """Return whether a worker with these options runs a drafter of the kind `mtp` on llama.cpp.

    It does so whenever it would run the whole model there, unless llama.cpp cannot run the head.
    """
    if llama_install.obstacle():
        return False
    with suppress(ModelConfigError):  # it is no GGUF
        is_requested = options.engine == LLAMA or replace(options, role="draft model").needs_llama
        if is_requested or llama_install.built_for_gpus():
            file = finding.find(where).file
            if is_requested or offload.gpu_reason(GgufSource(where, file.path), options):
                return _can_run_head(file)
    return False


def _can_run_head(file: GgufFile) -> bool:
    paths = gguf_paths(file.path)
    try:
        graph.read(file)
        probe.check_drafter(None, paths[0], file_digest(paths), is_head=True)
    except ModelConfigError as error:
        logger.info("dspark's own code computes the MTP head, because %s", error)
        return False
    return True


def read_bundled(method: str, target_name: str, target: TargetOutline, revision: str | None = None) -> GraphSpec:
    """Return the spec of the drafter that is bundled with a target.

    Raises NoHeadError if there is none, and ModelConfigError if it cannot be used.
    """
    return _build_spec(name_bundled(method, target_name, revision), finding.find_bundled(method, target), target.config)


def name_bundled(method: str, target_name: str, revision: str | None = None) -> str:
    """Return `METHOD:MODEL`, which names the target's best ranked drafter of a method."""
    return method + mtp.head_location(target_name, revision).removeprefix(mtp.METHOD)


def read_companion(where: str, method: str, companion_file: companion.Companion, target: TargetOutline) -> GraphSpec:
    """Return the spec of one companion file, which a worker finds as `where`. Raises as `read_bundled` does."""
    return _build_spec(where, finding.open_companion(method, companion_file), target.config)


def read(where: str, target: DecoderConfig | TargetSizes) -> GraphSpec:
    return _build_spec(where, finding.find(where), target)


def load(location: Path, target: TargetOutline, settings: LoadSettings) -> Drafter:
    if settings.group is not None:
        sizes(location)  # raises the error for tensor parallelism
    spec = read(location.as_posix(), target.config)
    if settings.colocated_target is None:
        spec.check_runs_in_worker()
    runs_packed = settings.colocated_target is None and spec.runs_packed(settings.options)
    if not runs_packed:
        spec.check_library()
    if spec.found.located is not None:
        spec.download()
        spec = read(location.as_posix(), target.config)
    if runs_packed:
        return on_packed.load(on_packed.read(spec.graph), target, settings)
    if spec.found.model is not None:
        spec.found.model.fetch(tuple(spec.graph.tensor_bytes()))
    return loading.load(spec.graph, target, settings)


def sizes(location: Path) -> NoReturn:
    """Refuse tensor parallelism, which is what a drafter's sizes are asked for."""
    raise ModelConfigError(f"the drafter {location} runs on one rank: give its worker --tensor-parallel-size 1")


def follow(location: Path, target: TargetOutline, settings: LoadSettings) -> None:
    sizes(location)


def _build_spec(where: str, drafter_file: DrafterFile, target: DecoderConfig | TargetSizes) -> GraphSpec:
    with drafter_file.located.naming_repository_in_errors() if drafter_file.located else nullcontext():
        drafter = graph.read(drafter_file.file)
        drafter.check_target(target)
        with add_path_to_errors(drafter_file.file.path):
            unknown.refuse_keys(known_keys.find_unknown(drafter))
    draft_window = MIN_DRAFT_WINDOW if drafter.drafter_type is LlamaDrafterType.ASSISTANT else None  # it reads one tap
    spec = GraphSpec(Path(where), drafter_file, drafter, 2 * target.vocab_size * target.hidden_size, draft_window)
    if drafter.in_passes:
        return spec
    try:
        return replace(spec, packed=on_packed.read(drafter))
    except ModelConfigError as error:
        return replace(spec, packed_obstacle=str(error))
