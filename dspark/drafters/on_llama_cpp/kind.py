"""The kind of the drafters that llama.cpp computes. It goes with any method, since a GGUF says what it holds.

Qwen3.5's head is the kind `mtp` too, and has one identity in both: each side may compute it as it likes.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NoReturn

import numpy as np

from dspark.drafters.kind import Drafter, Loading, Needs
from dspark.drafters.mtp import companion
from dspark.drafters.mtp import kind as mtp
from dspark.drafters.on_llama_cpp import finding, graph, loading, own_file
from dspark.drafters.on_llama_cpp.finding import Found
from dspark.drafters.on_llama_cpp.graph import Form, Graph
from dspark.drafters.reach import LEAST_REACH, within_reach
from dspark.models import families
from dspark.models.config import DecoderConfig, ModelConfigError, TargetSizes
from dspark.models.engines.engine import LLAMA, ModelEngine, Options
from dspark.models.engines.footprint import Footprint
from dspark.models.engines.llama_cpp import llama_install, offload, probe
from dspark.models.files.gguf_container import gguf_paths
from dspark.models.files.gguf_target import GgufSource
from dspark.models.files.tensor_names import OUTSIDE_LAYERS
from dspark.models.files.weight_digests import file_digest
from dspark.targets.identity import token_map_hash
from dspark.targets.outline import TargetOutline, is_among
from dspark_proto import Compatibility, Dtype

METHOD = None
USUAL_PASSES = 3


@dataclass(frozen=True, slots=True)
class GraphSpec:
    """A `DrafterSpec`. ends_bytes: of a target's embedding, at most. beside: the target, if they share a process."""

    location: Path
    found: Found
    graph: Graph
    ends_bytes: int
    reach: int | None
    beside: ModelEngine | None = None
    usual_support: None = None
    tail: None = None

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
    def usual_depth(self) -> int:
        return min(USUAL_PASSES, self.graph.depth) if self.in_passes else self.graph.depth

    @property
    def max_context(self) -> int:
        return self.graph.max_context

    @property
    def in_passes(self) -> bool:
        return self.graph.in_passes

    @property
    def words(self) -> str:
        """For one that the target brings."""
        return f"{self.graph.form.value} in the target's {self.found.place}"

    @property
    def is_inside(self) -> bool:
        """Whether the target loads its weights."""
        return self.beside is not None and loading.is_inside(self.graph, self.beside)

    def check_apart(self) -> None:
        """Raises ModelConfigError unless it can run in another process than its target."""
        if self.graph.form is Form.ASSISTANT:
            raise ModelConfigError(
                f"{self.location} is Gemma 4's assistant, which reads the target's cache, so no worker can run it: use "
                f"`dspark serve --engine {LLAMA}` with one of --workers, or name another drafter"
            )

    def put_beside(self, target: ModelEngine) -> GraphSpec:
        """For the process of a target on llama.cpp. Raises ModelConfigError unless the library can run the two."""
        spec = replace(self, beside=target)
        own = self.graph
        if missing := [layer for layer in own.taps if layer not in target.description.tap_layers]:
            raise ModelConfigError(f"it reads layers {missing}, of which the engine {LLAMA} gives no taps")
        paths = target.source.path, own.file.path
        identity = "".join(file_digest(gguf_paths(path)) for path in paths)
        probe.check_drafter(*paths, identity, is_head=own.is_head)
        return spec

    def footprint(self, options: Options) -> Footprint:
        _need_library(self)
        return within_reach(self, loading.footprint(self.graph, options, self.beside, self.ends_bytes))

    def download(self) -> None:
        if self.found.located is not None:
            self.found.located.download()

    def needs(self, target: TargetOutline) -> Needs:
        self.check_apart()
        self.download()
        own = self.graph
        located = self.found.located
        # A machine without llama.cpp computes Qwen's head itself, with the target's matrices.
        lent = (graph.EMBEDDING, graph.LAST_MATRIX) if families.has_mtp(own.architecture) else own.lacks
        of_target = is_among(target, [OUTSIDE_LAYERS[own_file.source_of(name, target)] for name in lent])
        return Needs(located.path if located else own.file.path, own.owns, of_target, own.form is Form.HEAD)

    def compatibility(self, target: TargetOutline, tokenizer_hash: bytes) -> Compatibility:
        self.download()
        whole = target.digest_whole_files
        located = self.found.located
        is_partial = whole and self.found.model is not None
        file = finding.named(str(self.location), in_parts=False).file if is_partial else self.graph.file
        return Compatibility(
            vocab_size=self.vocab_size,
            token_map_hash=token_map_hash(np.arange(self.vocab_size)),
            draft_identity=file_digest(gguf_paths(located.path if located else file.path), whole),
            target_identity=target.identity(),
            tokenizer_hash=tokenizer_hash,
            tap_layers=self.target_layer_ids,
            tap_dtype=Dtype.BF16,
            tap_width=self.tap_width // len(self.target_layer_ids),
        )


def claims(where: str) -> bool:
    with suppress(ModelConfigError):  # another kind says what is wrong
        if where.startswith(mtp.PREFIX):
            return finding.may_bring(*finding.model_in(where))
        if finding.is_of_model(where):
            return True
        if (own := finding.own_file(where)) and (form := graph.form_of(own.file)):
            is_ours = families.has_mtp(graph.architecture_of(own.file))
            return form is not Form.HEAD or (companion.is_one(own.file) and not is_ours)
    return False


def takes_over(where: str, options: Options) -> bool:
    """Whether a worker with these options gives llama.cpp a drafter of the kind `mtp`: as it would the whole model."""
    if llama_install.obstacle():
        return False
    with suppress(ModelConfigError):  # it is no GGUF
        is_asked = options.engine == LLAMA or replace(options, role="draft model").needs_llama
        if is_asked or llama_install.built_for_gpus():
            source = GgufSource(where, finding.named(where).file.path)
            return bool(is_asked or offload.gpu_reason(source, options))
    return False


def inside(method: str, target_name: str, target: TargetOutline, revision: str | None = None) -> GraphSpec:
    """The drafter that a target brings. Raises NoHeadError, and ModelConfigError for one that cannot be used."""
    where = method + mtp.name_of(target_name, revision).removeprefix(mtp.METHOD)
    return _spec(where, finding.of_model(method, target), target.config)


def read(where: str, target: DecoderConfig | TargetSizes) -> GraphSpec:
    return _spec(where, finding.named(where), target)


def load(location: Path, target: TargetOutline, wanted: Loading) -> Drafter:
    if wanted.group is not None:
        sizes(location)
    spec = read(str(location), target.config)
    if wanted.beside is None:
        spec.check_apart()
    _need_library(spec)
    if spec.found.located is not None:
        spec.download()
        spec = read(str(location), target.config)
    if spec.found.model is not None:
        spec.found.model.fetch(tuple(spec.graph.tensor_bytes()))
    return loading.load(spec.graph, target, wanted)


def sizes(location: Path) -> NoReturn:
    raise ModelConfigError(f"{LLAMA} computes {location}, on one rank: give its worker --tensor-parallel-size 1")


def follow(location: Path, target: TargetOutline, wanted: Loading) -> None:
    sizes(location)


def _need_library(spec: GraphSpec) -> None:
    if reason := llama_install.obstacle():
        raise ModelConfigError(f"the {spec.graph.form.value} {spec.location} needs the engine {LLAMA}, but {reason}")


def _spec(where: str, found: Found, target: DecoderConfig | TargetSizes) -> GraphSpec:
    own = graph.read(found.file)
    own.check_target(target)
    reach = LEAST_REACH if own.form is Form.ASSISTANT else None  # it reads one tap
    return GraphSpec(Path(where), found, own, 2 * target.vocab_size * target.hidden_size, reach)
