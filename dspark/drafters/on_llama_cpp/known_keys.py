"""Finds the metadata keys of a drafter's GGUF that llama.cpp is not known to read, and for which it is refused.

llama.cpp silently skips an unknown key, such as one that a fork has added. Unused tensors it refuses by itself.
"""

from collections.abc import Iterator

import gguf

from dspark.drafters.mtp import known_fields
from dspark.drafters.on_llama_cpp.graph import DRAFTER_ARCHITECTURES, LlamaDrafterGraph
from dspark.drafters.unknown import unknown_fields

_ARCHITECTURE_PREFIX = "{arch}."
_NEWER_KEYS = (
    "attention.compress_ratios",
    "attention.compress_rope_freq_base",
    "attention.output_group_count",
    "attention.output_lora_rank",
    "attention.rope_pattern",
    "attention.value_scale",
    "block_size",
    "conv_group_size",
    "conv_kernel_size",
    "has_confidence_head",
    "hash_layer_count",
    "hidden_activation",
    "norm_before_fc",
    "norm_before_residual",
    "rope.scale_linear",
    "rope.scaling.yarn_truncate",
    "rope.section_order",
    "sample_from_anchor",
    "selector_rank",
    "selector_top_k",
    "target_feature_tap",
    "target_hidden_size",
    "target_layers",
)
"""The keys that llama.cpp or dspark reads of a drafter, and that the package `gguf` does not list yet."""
_NEWER_PREFIXES = ("hyper_connection.",)


def find_unknown(graph: LlamaDrafterGraph) -> list[str]:
    """Return the unknown keys of the drafter's architecture. For an MTP head, check only the MTP keys."""
    if graph.architecture not in DRAFTER_ARCHITECTURES:
        return known_fields.find_unknown_keys(graph.file.container)
    prefix = f"{graph.architecture}."
    known = {*_gguf_package_keys(gguf.Keys), *_NEWER_KEYS}
    return [prefix + key for key in unknown_fields(graph.file.container.under(prefix), known, _NEWER_PREFIXES)]


def _gguf_package_keys(group: type) -> Iterator[str]:
    """Yield each key `{arch}.NAME` in `group` and its nested classes, as NAME."""
    for member in vars(group).values():
        if isinstance(member, type):
            yield from _gguf_package_keys(member)
        elif isinstance(member, str) and member.startswith(_ARCHITECTURE_PREFIX):
            yield member.removeprefix(_ARCHITECTURE_PREFIX)
