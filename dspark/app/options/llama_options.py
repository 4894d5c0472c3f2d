"""Applies llama.cpp's rules for its options: their defaults, and which of them a draft model inherits."""

from copy import replace

from dspark.models.engines.engine import AUTO_LAYERS
from dspark.startup.settings import ModelOptions

EVERY_LAYER = 9999
"""The value of --n-cpu-moe for which --cpu-moe is short."""


def apply_defaults(options: ModelOptions, device_is_given: bool, *, is_worker: bool = False) -> ModelOptions:
    """Return the options with the default GPU layers, and with --cpu-moe written as --n-cpu-moe.

    `device_is_given` says whether the user has set --device.
    A worker's model is the draft model, so there the `-draft` options override the plain ones.
    """
    default_layers = _default_gpu_layers(options, device_is_given)
    if options.n_gpu_layers is None:
        options = replace(options, n_gpu_layers=AUTO_LAYERS if options.rpc else default_layers)
    if options.cpu_moe:
        options = replace(options, n_cpu_moe=EVERY_LAYER, cpu_moe=False)
    if is_worker:
        return _apply_draft_options(options)
    if options.n_gpu_layers_draft is None:
        options = replace(options, n_gpu_layers_draft=default_layers)
    return options


def for_local_worker(options: ModelOptions) -> ModelOptions:
    """Return the options of a worker that a server starts.

    As in llama.cpp, a draft model inherits neither the target's layer placement nor its KV cache types. It keeps
    its default batch sizes too.
    """
    defaults = ModelOptions()
    inherited = replace(
        options,
        n_gpu_layers=defaults.n_gpu_layers,
        n_cpu_moe=defaults.n_cpu_moe,
        moe_cache_mib=defaults.moe_cache_mib,
        mmap_experts=defaults.mmap_experts,
        max_num_batched_tokens=defaults.max_num_batched_tokens,
        ubatch_size=defaults.ubatch_size,
        cache_type_k=defaults.cache_type_k,
        cache_type_v=defaults.cache_type_v,
        tensor_split=defaults.tensor_split if options.rpc else options.tensor_split,
        rpc=defaults.rpc,
    )
    return _apply_draft_options(inherited)


def _default_gpu_layers(options: ModelOptions, device_is_given: bool) -> int | None:
    """Return the default of --n-gpu-layers.

    `AUTO_LAYERS` makes a GPU a reason to choose llama.cpp, which must not override a request for the CPU or a dtype.
    """
    if device_is_given and options.device == "cpu":
        return 0
    return AUTO_LAYERS if options.dtype == "auto" else None


def _apply_draft_options(options: ModelOptions) -> ModelOptions:
    gpu_layers = options.n_gpu_layers_draft
    cpu_moe_layers = EVERY_LAYER if options.cpu_moe_draft else options.n_cpu_moe_draft
    return replace(
        options,
        n_gpu_layers=options.n_gpu_layers if gpu_layers is None else gpu_layers,
        n_cpu_moe=options.n_cpu_moe if cpu_moe_layers is None else cpu_moe_layers,
        cache_type_k=options.cache_type_k_draft or options.cache_type_k,
        cache_type_v=options.cache_type_v_draft or options.cache_type_v,
    )
