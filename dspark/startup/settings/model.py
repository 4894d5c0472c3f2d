"""Declares the options that choose the model, and the hardware and memory that it may use.

`binding` turns each field into a flag and a --config key. `AUTO` is a value that the user leaves to dspark. --slots is
vLLM's --max-num-seqs.
"""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any, ClassVar, Literal

from typer import BadParameter, Option

from dspark.models.engines.llama_cpp.setup import CACHE_TYPES
from dspark.startup.capacity import VERIFIER_SLOTS, WORKER_SLOTS
from dspark.startup.request import AUTO, Auto
from dspark.startup.settings import common
from dspark.startup.settings.common import PARSED_AUTO
from dspark.targets.checkpoint_line import check_name

MIN_BATCH_TOKENS = 64
"""The smallest batch that can be requested. It holds all of one request's draft tokens, which must not be divided."""
MAX_SLOTS = 256
DEFAULT_GPU_MEMORY_UTILIZATION = 0.9


def _check_utilization(share: float | None) -> float | None:
    if share is not None and not 0 < share <= 1:
        raise BadParameter("give a share above 0 and up to 1, such as 0.9")
    return share


def checkpoint_line_option(text: str) -> Any:
    """Declare --checkpoint-line, with this help."""
    return Option(callback=_check_line_name, metavar="NAME", help=text)


def _check_line_name(name: str | None) -> str | None:
    try:
        return None if name is None else check_name(name)
    except ValueError as error:
        raise BadParameter(str(error)) from None


@dataclass(frozen=True, slots=True)
class ModelOptions:
    """The model to run, and the hardware and memory that it may use, as the user has requested them."""

    TITLE: ClassVar[str] = "Model and machine"
    TARGET_ONLY: ClassVar[tuple[str, ...]] = (
        "allow_zero_weights",
        "quantization",
        "kv_cache_dtype",
        "gpu_memory_utilization",
        "enable_prefix_caching",
        "prefix_cache_gib",
        "prefix_cache_dir",
        "prefix_cache_dir_gib",
        "rpc",
        "max_num_batched_tokens",
        "ubatch_size",
        "fit",
        "moe_cache_mib",
        "mmap_experts",
        "mmproj",
        "no_mmproj",
        "mmproj_offload",
        "image_min_tokens",
        "image_max_tokens",
        "pooling",
        "auto_truncate",
    )
    """The options that do not apply to a worker."""
    KV_CACHE_TYPES: ClassVar[tuple[str, ...]] = ("cache_type_k", "cache_type_v")
    """The options that replace the default KV cache as soon as they are given, even with their default values."""
    DRAFT_ONLY: ClassVar[tuple[str, ...]] = (
        "n_gpu_layers_draft",
        "n_cpu_moe_draft",
        "cpu_moe_draft",
        "cache_type_k_draft",
        "cache_type_v_draft",
    )
    """The options that apply only to a draft model."""

    target: common.Target = "embedded"
    device: common.Device = "cpu"
    dtype: common.Dtype = "auto"
    threads: Annotated[int | Auto, common.THREADS_OPTION] = AUTO
    slots: Annotated[
        int | Auto,
        Option(
            min=1,
            max=MAX_SLOTS,
            show_default=f"up to {VERIFIER_SLOTS} as memory allows, up to {MAX_SLOTS} on the engine cuda, "
            f"and {WORKER_SLOTS} on a worker",
            help="How many requests decode at once, by continuous batching.",
        ),
    ] = AUTO
    max_context: Annotated[int | Auto, common.SERVED_CONTEXT_OPTION] = field(default=AUTO, metadata={PARSED_AUTO: 0})
    quantization: common.Quantization = "none"
    kv_cache_dtype: common.KvCacheDtype = "auto"
    engine: common.Engine = "auto"
    digest_whole_files: Annotated[
        bool,
        Option(
            "--digest-whole-files",
            help="Verifier and worker compare digests of their whole weight files, not only of the files' sizes and "
            "ends. Give it to both.",
        ),
    ] = False
    checkpoint_line: Annotated[
        str | None,
        checkpoint_line_option(
            "A name for all checkpoints of one training run. It stands for the target's weights in the handshake and "
            "for --answers-folder, so workers and remembered answers outlast a training step. Give it to both ends."
        ),
    ] = None
    allow_zero_weights: common.AllowZeroWeights = False
    enable_prefix_caching: Annotated[
        bool, Option(help="Reuse the longest prefix of a prompt that an earlier request has computed.")
    ] = True
    kv_cache_tokens: Annotated[
        int | Auto,
        Option(
            min=1,
            show_default="as memory allows",
            help="The most tokens that the KV cache holds for all requests together. Beyond that, requests wait or "
            "are preempted; at a worker they wait for drafts.",
        ),
    ] = AUTO
    gpu_memory_utilization: Annotated[
        float | Auto,
        Option(
            callback=_check_utilization,
            show_default=f"{DEFAULT_GPU_MEMORY_UTILIZATION}, or less where other models or workers may share the GPU",
            help="The share of the GPU's memory that a server on the engine cuda may use, as far as it is free. The KV "
            "cache takes what the weights and buffers leave.",
        ),
    ] = AUTO
    max_num_batched_tokens: Annotated[
        int | Auto,
        Option(
            min=MIN_BATCH_TOKENS,
            show_default="256; on the engine cuda 1024, or 4096 with 70 GiB of VRAM; or --ubatch-size with llama.cpp "
            "on a GPU",
            help="The most prompt tokens of one engine step (chunked prefill). Larger steps can compute a prompt "
            "faster, but delay the tokens of other requests.",
        ),
    ] = AUTO
    prefix_cache_gib: Annotated[
        float | Auto,
        Option(
            min=0,
            help="The RAM, in GiB, for cached prefixes that were evicted from their slot; 0 keeps none. The default "
            "is a quarter of what the weights and the KV cache leave, or what keeps one chat cached, and at most 8. "
            "With --kv-cache-tokens, it covers only the saved states of a model that has them, such as Qwen3.5 or "
            "Gemma 4.",
        ),
    ] = AUTO
    prefix_cache_dir: Annotated[
        Path | None,
        Option(
            help="A folder that keeps cached prefixes across restarts. Users' text can be recovered from its files."
        ),
    ] = None
    prefix_cache_dir_gib: Annotated[
        float, Option(min=0, callback=common.finite_gib, help="The size limit of --prefix-cache-dir, in GiB.")
    ] = 16.0
    mmproj: Annotated[
        Path | None,
        Option(
            show_default="the one beside the GGUF, or in its repository",
            help="The GGUF with the model's image encoder. Images need llama.cpp: `dspark install llama`.",
        ),
    ] = None
    no_mmproj: Annotated[
        bool, Option("--no-mmproj", help="Take no images, and spend no download or memory on an image encoder.")
    ] = False
    mmproj_offload: Annotated[
        bool | None,
        Option(
            show_default="only if nothing of the model has to leave the GPU",
            help="Whether the image encoder runs on the GPU, even if experts or layers then stay in RAM.",
        ),
    ] = None
    image_min_tokens: Annotated[
        int | None,
        Option(
            min=1,
            max=16_384,
            show_default="the encoder's own limit",
            help="Scale each image up to about this many tokens, if the encoder's resolution is variable.",
        ),
    ] = None
    image_max_tokens: Annotated[
        int | None,
        Option(
            min=1,
            max=16_384,
            show_default="the encoder's own limit, but 1024 for Qwen on a CPU, and 512 for Gemma 4 from 12B up",
            help="Scale each image down to about this many tokens, if the encoder's resolution is variable.",
        ),
    ] = None
    n_gpu_layers: Annotated[
        int | None,
        common.gpu_layers(
            "How many layers to offload to the GPUs, counting the output head. 'auto' takes as many as fit, or none "
            "with --device cpu."
        ),
    ] = None
    tensor_split: common.TensorSplit = ""
    fit: Annotated[
        Literal["on", "off"],
        common.llama_option("Whether experts and layers that exceed the VRAM stay in RAM. Other engines ignore it."),
    ] = "on"
    n_cpu_moe: Annotated[
        int | Auto,
        common.llama_option(
            "Keep the MoE experts of the first N layers in RAM. With one GPU and --n-gpu-layers auto, a target's "
            "default is the smallest number with which all layers fit.",
            min=0,
            metavar="N",
        ),
    ] = AUTO
    cpu_moe: Annotated[bool, common.llama_option("Keep all MoE experts in RAM.", "--cpu-moe")] = False
    moe_cache_mib: Annotated[
        int,
        common.llama_option(
            "The VRAM, in MiB, for llama.cpp's experimental cache of the experts that stay in RAM.", min=0, metavar="N"
        ),
    ] = 0
    mmap_experts: Annotated[
        bool,
        common.llama_option(
            "Serve a MoE GGUF that exceeds the RAM, by reading its experts from disk as they are needed.",
            "--mmap-experts",
        ),
    ] = False
    ubatch_size: Annotated[
        int | Auto,
        common.llama_option(
            "The most tokens that are computed at once: by default 512, or 2048 on a GPU with experts in RAM. On "
            "other engines it limits an engine step.",
            min=MIN_BATCH_TOKENS,
            metavar="N",
        ),
    ] = AUTO
    cache_type_k: Annotated[str, common.cache_type(f"The type of the KV cache's keys: {', '.join(CACHE_TYPES)}.")] = (
        "f16"
    )
    cache_type_v: Annotated[str, common.cache_type("The type of the KV cache's values.")] = "f16"
    flash_attn: Annotated[
        Literal["auto", "on", "off"], common.llama_option("Whether to use flash attention. Other engines ignore it.")
    ] = "auto"
    pooling: Annotated[
        Literal["mean", "cls", "last"] | None,
        common.llama_option(
            "Serve a model as an embedding model with this pooling. It is needed only if its files name none."
        ),
    ] = None
    auto_truncate: Annotated[
        bool,
        common.llama_option(
            "Cut an embedding model's input to its context instead of refusing it. Language models ignore it.",
            "--auto-truncate",
        ),
    ] = False
    rpc: Annotated[
        str,
        common.llama_option(
            "llama.cpp's RPC servers, with commas between them. Their devices count as GPUs, before this machine's. "
            "Nothing on that link is encrypted or authenticated.",
            metavar="HOST:PORT",
        ),
    ] = ""
    n_gpu_layers_draft: Annotated[int | None, common.gpu_layers("--n-gpu-layers for a draft model.")] = None
    n_cpu_moe_draft: Annotated[
        int | None, common.llama_option("--n-cpu-moe for a draft model.", min=0, metavar="N")
    ] = None
    cpu_moe_draft: Annotated[bool, common.llama_option("--cpu-moe for a draft model.", "--cpu-moe-draft")] = False
    cache_type_k_draft: Annotated[str | None, common.cache_type("--cache-type-k for a draft model.")] = None
    cache_type_v_draft: Annotated[str | None, common.cache_type("--cache-type-v for a draft model.")] = None
