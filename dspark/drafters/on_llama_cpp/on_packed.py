"""Runs the GGUF of a DSpark or DFlash drafter on dspark's packed (CPU) engine, so that drafting needs no llama.cpp.

The drafter has the same identity in the handshake on both engines, so each worker chooses its engine by itself. A
*borrowed* matrix is the target's embedding or LM head, if the file has none.
"""

import math
from copy import replace

from dspark.drafters.blocks import loading as blocks
from dspark.drafters.blocks import packed_drafter
from dspark.drafters.blocks.checkpoint_network import load_drafter
from dspark.drafters.blocks.dspark_checkpoint import CheckpointSpec
from dspark.drafters.blocks.gguf_drafter import GgufDrafter
from dspark.drafters.kind import Drafter, LoadSettings
from dspark.drafters.on_llama_cpp.graph import LlamaDrafterGraph
from dspark.models.config import ModelConfigError
from dspark.models.engines.engine import LLAMA, PACKED, ModelEngineOptions
from dspark.models.engines.footprint import Footprint
from dspark.models.engines.llama_cpp import llama_install, offload
from dspark.models.files.gguf_target import GgufSource
from dspark.targets.outline import TargetOutline

_MAX_BYTES_PER_WEIGHT = 34 / 32
"""The size of a weight in Q8_0, to which a matrix in floats is quantised while it loads."""


def read(graph: LlamaDrafterGraph) -> GgufDrafter:
    """Read a block drafter for the packed engine. Raises ModelConfigError if that engine cannot compute it."""
    stored = GgufDrafter(graph.file.container, graph.taps, graph.vocab_size)
    if not packed_drafter.is_supported(stored.config):
        raise ModelConfigError(f"{graph.file.path}: the packed engine has no kernels for this drafter on this machine")
    return stored


def is_preferred(graph: LlamaDrafterGraph, options: ModelEngineOptions) -> bool:
    """Return whether a worker with these options takes the packed engine for a drafter that both engines can compute.

    It does so unless it would run a whole model on llama.cpp.
    """
    if not options.packed or options.device != "cpu":
        return False
    if options.engine == LLAMA or replace(options, role="draft model").needs_llama:
        return False
    if options.engine == PACKED:
        return True
    path = graph.file.path
    return not (llama_install.built_for_gpus() and offload.gpu_reason(GgufSource(str(path), path), options))


def footprint(
    graph: LlamaDrafterGraph, stored: GgufDrafter, options: ModelEngineOptions, embedding_bytes: int
) -> Footprint:
    """Return a worker's memory for a context of any length. Each borrowed matrix counts as `embedding_bytes`."""
    file_weight_bytes = sum(
        min(int(tensor.n_bytes), math.ceil(_MAX_BYTES_PER_WEIGHT * int(tensor.n_elements)))
        for tensor in graph.file.container.tensors.values()
    )
    checkpoint_footprint = CheckpointSpec(graph.file.path, stored.config).footprint(options)
    return replace(checkpoint_footprint, weight_bytes=file_weight_bytes + len(graph.borrowed_tensors) * embedding_bytes)


def load(stored: GgufDrafter, target: TargetOutline, settings: LoadSettings) -> Drafter:
    """Load the drafter, with the matrices that it borrows from the target. Raises ModelConfigError."""
    network = load_drafter(
        stored, target, device=settings.device, dtype=settings.dtype, max_positions=settings.max_context
    )
    return blocks.build_drafter(network, stored.config, stored.draft_ids, settings)
