"""The engine `llama.cpp`, which serves any GGUF that llama.cpp knows, on CPUs and on all GPUs that it supports.

The constructor reads only the GGUF's header, and what `probe` has found out about it in a child process. So memory can
be planned before the weights are downloaded or loaded.

A *snapshot* is llama.cpp's copy of a recurrent state after one token, with which a rejected draft is rolled back.
"""

import logging
from copy import replace
from pathlib import Path

from dspark.models.config import MAX_REPLAY_TOKENS, RING_SPARE_TOKENS, ModelConfigError, TargetSizes
from dspark.models.description import MAX_WHOLE_SPAN_TOKENS, ModelDescription
from dspark.models.engines.decoders import DecoderEngine
from dspark.models.engines.device import RPC, EngineDevice
from dspark.models.engines.engine import AUTO, PACKED, ModelEngine, ModelEngineOptions, OutOfScopeError
from dspark.models.engines.footprint import Footprint, Offload
from dspark.models.engines.llama_cpp import library, llama_install, offload, probe
from dspark.models.engines.llama_cpp.indexer_slots import INDEXER_ARCHITECTURES, CompressedSlots, IndexerSlots
from dspark.models.engines.llama_cpp.recurrent_slots import RecurrentSlots
from dspark.models.engines.llama_cpp.rpc import servers
from dspark.models.engines.llama_cpp.setup import LlamaLoadSettings
from dspark.models.engines.llama_cpp.target import HEADER_BYTES, MAX_BATCH_OUTPUTS, LlamaCppTarget
from dspark.models.engines.llama_cpp.tokenizer import LlamaCppTokenizer
from dspark.models.engines.shares import RankShare
from dspark.models.files import hadamard
from dspark.models.files.gguf_container import GgufContainer, gguf_paths
from dspark.models.files.gguf_target import GgufSource
from dspark.models.files.target_source import TargetSource
from dspark.models.files.weight_digests import file_digest
from dspark.models.saved import TRANSFER_BLOCK
from dspark.models.segments import EMBEDDING_TAP, FINAL_NORM
from dspark.models.text.gguf_vocabulary import NFC_KEY
from dspark.models.text.readout import read_gguf_readout
from dspark.models.text.tokenizer import ChatTokenizer
from dspark.native import step_library
from dspark.process.installation import packages
from dspark.process.memory import host_memory, huge_pages

logger = logging.getLogger(__name__)

MTP_ARCHITECTURES = frozenset(
    {"bailingmoe3", "cohere2moe", "deepseek2", "deepseek32", "deepseek4", "glm-dsa", "glm4moe", "glm5-next", "hy_v3"}
    | {"mellum", "mimo2", "nemotron_h_moe", "qwen35", "qwen35moe", "qwen3next", "qwen4exp", "step35", "xing4_0"}
)
"""The architectures for whose MTP head llama.cpp has a graph."""
_FINAL_NORM_TAP_ARCHITECTURES = MTP_ARCHITECTURES | {"gemma4", "nemotron_h"}
"""The architectures that expose the tap `FINAL_NORM`, an MTP head's input. A few expose it before the final norm."""
_LAST_LAYER_TAP_ARCHITECTURES = frozenset(
    {"deepseek4", "mimo2", "minimax-m3", "mistral-large4", "nemotron_h", "nemotron_h_moe"}
)
"""The architectures that also expose their last layer's output, which their DSpark and DFlash drafters read."""
MIN_SNAPSHOTS = 3
MAX_SNAPSHOTS = 16
SNAPSHOT_BUDGET_BYTES = 256 << 20
"""The memory for each slot's snapshots, unless `MIN_SNAPSHOTS` need more. Each draft of a round needs a snapshot."""
MOE_SNAPSHOT_BUDGET_BYTES = 128 << 20
"""The same budget, if the VRAM could hold MoE experts instead. A drafter still gets a snapshot for each draft."""
WINDOW_ROLLBACK = 32
"""The number of positions by which a sliding window can be rolled back, which is the maximum of drafts in a round.

A draft model needs twice as many, because it may draft the next round before the last is verified.
"""
_FP32_BYTES = 4
_MASK_BYTES = 2
"""The size of one entry of the attention mask, which is in fp16."""
NEAR_TIES_NOTICE = (
    "llama.cpp's logits depend on the batch, so drafts and other requests can change greedy text where two tokens "
    "nearly tie; sampling stays exact for the logits that it computes"
)


def _advise_on_cpu_kernels(placement: Offload | None) -> str | None:
    """Return a warning if the CPU computes weights with a build that lacks its AVX2, as the prebuilt ROCm wheel does.

    `placement` is None if no GPU is used.
    """
    if placement and placement.gpu_layers == placement.total_layers and not placement.host_expert_bytes:
        return None
    if "avx2" in library.cpu_features().split() or "avx2" not in step_library.usable_instructions():
        return None
    return (
        "this build of llama.cpp does not use the processor's AVX2, so the weights in RAM are computed much more "
        f"slowly: `{packages.install_remedy('llama', '--build')}` compiles one that does"
    )


class LlamaCppEngine(ModelEngine):
    dtype = PACKED

    def __init__(self, source: TargetSource, options: ModelEngineOptions) -> None:
        super().__init__(source, options)
        gguf, self._paths = _require_gguf(source)
        file = gguf.file.container
        sizes = gguf.file.sizes()
        hadamard.check_key_names(file, allows_unknown=options.engine != AUTO)
        facts = probe.probe_model(self._paths[0], file_digest(self._paths), LlamaLoadSettings.of(options))
        architecture = file.required("general.architecture")
        self._recurrent_slots_class = _choose_recurrent_slots(facts, architecture)
        self._facts = facts

        self.gpus = [*_remote_devices(options), *select_gpus(options)]
        is_moe = bool(file.optional(f"{architecture}.expert_count", 0))
        has_vram = any(gpu.backend != RPC and not gpu.shares_memory for gpu in self.gpus)
        self._snapshot_count = _count_snapshots(facts, options, displaces_experts=is_moe and has_vram)
        self.kernels = "; ".join([library.version(), library.cpu_features(), *(gpu.description for gpu in self.gpus)])
        self.layout = f"keys {options.cache_type_k}, values {options.cache_type_v}, flash {options.flash_attn}"

        original_context = file.optional(f"{architecture}.rope.scaling.original_context_length", 0)
        self._long_rope_original_context = original_context if "rope_factors_long.weight" in file.tensors else 0
        self._has_bidirectional_images = _has_bidirectional_images(file, architecture)
        # Gemma 3's images have a fixed size, which the default micro-batch holds.
        has_variable_image_size = self._has_bidirectional_images and architecture != "gemma3"
        if has_variable_image_size and options.image_span_tokens > MAX_WHOLE_SPAN_TOKENS and not options.ubatch_size:
            self.options = replace(options, ubatch_size=options.image_span_tokens)
        self._full_cache_description = self._describe_full_cache(gguf, sizes, architecture)
        self.description = self._describe_for_length(facts.max_context)
        self._check_moe_options()
        self._cpu_lm_head = offload.keeps_lm_head_local(self)

    @staticmethod
    def check_machine() -> None:
        if reason := library.obstacle():
            raise OutOfScopeError(reason)

    @staticmethod
    def check_options(options: ModelEngineOptions) -> None:
        if options.engine == AUTO:  # unlike dspark's engines, llama.cpp has an 8-bit KV cache on any device
            DecoderEngine.check_options(replace(options, kv_cache_dtype="auto"))
        if options.quantization != "none":
            raise OutOfScopeError(
                f"--quantization {options.quantization}: llama.cpp runs a file as it is: take a quantised GGUF instead"
            )
        LlamaLoadSettings.of(options)
        servers.parse_names(options.rpc)

    @staticmethod
    def tokenizer(source: TargetSource) -> ChatTokenizer:
        LlamaCppEngine.check_machine()
        gguf, paths = _require_gguf(source)
        gguf.file.container.required("tokenizer.ggml.model")  # this raises if the file has no tokenizer
        probe.check_vocabulary(paths[0], file_digest(paths))
        needs_nfc = bool(gguf.file.container.optional(NFC_KEY, False))
        tokenizer = LlamaCppTokenizer(library.LlamaVocabulary(paths[0]), needs_nfc=needs_nfc)
        tokenizer.readout = read_gguf_readout(gguf.file.container.optional)
        return tokenizer

    def weight_bytes(self) -> float:
        return sum(path.stat().st_size for path in self._paths) - offload.lazy_bytes(self)

    def prefill_chunk_tokens(self) -> int:
        options = self.options
        if options.max_num_batched_tokens:  # llama.cpp divides it into micro-batches
            return options.max_num_batched_tokens
        has_local_gpu = options.n_gpu_layers != 0 and any(gpu.backend != RPC for gpu in self.gpus)
        return LlamaLoadSettings.of(options).micro_batch_tokens if has_local_gpu else super().prefill_chunk_tokens()

    def footprint(self) -> Footprint:
        base_footprint = super().footprint()
        # With a GPU, the MTP head's weights count towards the drafter's footprint.
        mtp_head_bytes = offload.mtp_head_bytes(self) if self.gpus else 0
        ring_cell_bytes = self._facts.window_bytes if self.description.window else 0  # rings hold a micro-batch too
        return replace(
            base_footprint,
            weight_bytes=base_footprint.weight_bytes - mtp_head_bytes,
            pageable_bytes=sum(offload.list_expert_bytes(self)) if self.options.mmap_experts else 0,
            micro_batch_tokens=LlamaLoadSettings.of(self.options).micro_batch_tokens,
            activation_bytes=base_footprint.activation_bytes + ring_cell_bytes,
            logits_bytes=MAX_BATCH_OUTPUTS * self.description.vocab_size * _FP32_BYTES,
            mask_bytes=_MASK_BYTES,
            states_per_slot=1 if self._facts.recurrent else 0,  # the checkpoint of `RecurrentSlots`
            cache_is_cleared=True,
            score_bytes=offload.score_bytes(self),
            on_gpu=False,
            offload=offload.describe(self, cpu_lm_head=self._cpu_lm_head),
        )

    def _load(self, positions: int | None, share: RankShare | None) -> LlamaCppTarget:
        setup = replace(
            LlamaLoadSettings.of(self.options, step_library.threads()),
            short_context=self._long_rope_original_context,
            cpu_lm_head=self._cpu_lm_head,
            has_bidirectional_images=self._has_bidirectional_images,
        )
        gpus = self.gpus if setup.gpu_layers else ()
        host_weight_bytes = self.weight_bytes()
        placement = offload.describe(self, cpu_lm_head=self._cpu_lm_head)
        reuses_graph = False
        if placement and gpus:
            host_weight_bytes -= placement.gpu_part.weight_bytes
            reuses_graph = placement.gpu_layers == placement.total_layers and all(gpu.backend != RPC for gpu in gpus)
        # Huge pages speed up a pass on the CPU. But only a mapped file can be paged out when memory runs short.
        in_huge_pages = (
            all(gpu.backend == RPC for gpu in gpus)
            and not setup.maps_experts
            and huge_pages.are_offered()
            and host_weight_bytes <= host_memory.free_bytes() / 2
        )
        model = library.LlamaWeights(self._paths[0], setup, gpus, in_huge_pages=in_huge_pages)
        if self.options.role == "verifier":
            logger.info(NEAR_TIES_NOTICE)
            if advice := _advise_on_cpu_kernels(placement if gpus else None):
                logger.warning(advice)
        description = self._describe_for_length(positions or self._facts.max_context)
        return LlamaCppTarget(
            model, replace(description, reuses_graph=reuses_graph), self._snapshot_count, self._recurrent_slots_class
        )

    def _check_moe_options(self) -> None:
        options = self.options
        if (options.mmap_experts or options.moe_cache_mib) and not offload.list_expert_bytes(self):
            flag = "--mmap-experts" if options.mmap_experts else "--moe-cache-mib"
            raise ModelConfigError(f"{flag}: {self.source.name} is not a MoE model: leave it out")
        if options.moe_cache_mib and not self.gpus:
            raise ModelConfigError("--moe-cache-mib: this cache is in VRAM, and llama.cpp uses no GPU: leave it out")

    def _describe_full_cache(self, gguf: GgufSource, sizes: TargetSizes, architecture: str) -> ModelDescription:
        """Describe the model with a KV cache that keeps every position, even in sliding-window layers."""
        facts = self._facts
        file = gguf.file.container
        template = file.optional("tokenizer.chat_template", "")
        slot_bytes = (1 + self._snapshot_count) * facts.state_bytes
        # Every KV cache has a scratch sequence. A verifier also times passes in a second cache of one short slot.
        spare_sequences = 2 if self.options.role == "verifier" else 1
        saved_state_bytes = 0
        rollback = None
        if facts.recurrent:
            # llama.cpp reports no window for DeepSeek-V4, but saves the window with its state.
            window = facts.window if facts.moves_rows else file.required(f"{architecture}.attention.sliding_window")
            header_bytes = HEADER_BYTES * (window + sizes.layers)
            saved_state_bytes = facts.state_bytes + window * facts.position_bytes + header_bytes
            rollback = self._snapshot_count or MAX_REPLAY_TOKENS
        return ModelDescription(
            sizes.hidden_size,
            sizes.vocab_size,
            sizes.layers,
            sizes.tied_embeddings,
            sizes.gemma,
            max_context=facts.max_context,
            # A lookup table on disk makes a pass slower for a token whose row has not been read before.
            has_constant_pass_time=not file.optional(f"{architecture}.expert_count", 0)
            and not offload.lazy_bytes(self),
            needs_warmup=bool(self.options.rpc),  # llama.cpp asks its servers about each new shape of a tensor
            position_bytes=facts.position_bytes,
            slot_bytes=slot_bytes,
            saved_state_bytes=saved_state_bytes,
            spare_bytes=spare_sequences * slot_bytes,
            has_kv_pool=facts.moves_rows,
            has_uncentred_key_bias=any(name.endswith((".attn_k.bias", ".attn_qkv.bias")) for name in file.tensors),
            eos_ids=tuple(token for spelling, token in facts.ends.items() if spelling and spelling in template),
            tap_layers=_list_tap_layers(facts, architecture),
            tap_streams=("mean",) if architecture == "qwen4exp" else (),
            head_width=gguf.file.head_width(),
            rollback=rollback,
            replays=facts.recurrent and not self._snapshot_count,
            copies_prefixes=True,
            saves_prefixes=facts.moves_rows,
            saves_states=facts.recurrent,
            cuts_anywhere=True,  # see NEAR_TIES_NOTICE
            verifies_separately=facts.recurrent and self._snapshot_count > 0,
            shares_cells=True,
            takes_images=_takes_embeddings(facts, architecture),
            needs_whole_image_spans=facts.has_mrope or self._has_bidirectional_images,
            max_image_span_tokens=self._find_max_image_span_tokens(),
        )

    def _find_max_image_span_tokens(self) -> int | None:
        if self._has_bidirectional_images:
            return max(MAX_WHOLE_SPAN_TOKENS, LlamaLoadSettings.of(self.options).micro_batch_tokens)
        # With M-RoPE, the tokens of a span share one position, so none of them leaves a sliding window before the rest.
        stays_in_window = self._facts.has_mrope and self._facts.window > 0
        return MAX_WHOLE_SPAN_TOKENS if stays_in_window else None

    def _describe_for_length(self, positions: int) -> ModelDescription:
        """Describe the model for slots of this length. Sliding-window layers keep only a window if that is smaller."""
        full_description = self._full_cache_description
        window = self._facts.window
        window_bytes = self._facts.window_bytes
        rollback = WINDOW_ROLLBACK * (2 if self.options.role == "draft model" else 1)
        if not window_bytes or positions <= window + rollback:
            return full_description
        padding_cells = -window % TRANSFER_BLOCK  # llama.cpp allocates cells in multiples of this
        timing_cells = TRANSFER_BLOCK if self.options.role == "verifier" else 0  # it times passes in a second cache
        spare_cells = RING_SPARE_TOKENS - rollback + padding_cells + timing_cells
        return replace(
            full_description,
            position_bytes=full_description.position_bytes - window_bytes,
            slot_bytes=(window + rollback) * window_bytes,
            spare_bytes=spare_cells * window_bytes,
            saved_state_bytes=window * (window_bytes + HEADER_BYTES) + HEADER_BYTES * full_description.layers,
            rollback=rollback,
            saves_states=True,
            window=window,
        )


def _require_gguf(source: TargetSource) -> tuple[GgufSource, list[Path]]:
    """Return the source as a GGUF, with the paths of its parts. Raises ModelConfigError for another format."""
    if not isinstance(source, GgufSource):
        raise OutOfScopeError("it reads only GGUF files")
    source.file.container.check_llama_cpp_formats()
    return source, gguf_paths(source.path)


def _takes_embeddings(facts: probe.LlamaModelFacts, architecture: str) -> bool:
    """Return whether a pass may have embeddings in place of tokens. llama.cpp aborts on them for a few text models."""
    if architecture in ("glm4", "glm4moe"):
        return facts.has_mrope
    return architecture != "graniteswitch"


def _has_bidirectional_images(file: GgufContainer, architecture: str) -> bool:
    """Return whether image tokens attend in both directions. Gemma 4's small models, E2B and E4B, are causal."""
    if architecture == "gemma4":
        return not file.optional("gemma4.embedding_length_per_layer_input", 0)
    return architecture == "gemma3"


def _choose_recurrent_slots(facts: probe.LlamaModelFacts, architecture: str) -> type[RecurrentSlots]:
    if not facts.moves_rows:
        return CompressedSlots
    return IndexerSlots if architecture in INDEXER_ARCHITECTURES else RecurrentSlots


def _list_tap_layers(facts: probe.LlamaModelFacts, architecture: str) -> tuple[int, ...]:
    layers = [EMBEDDING_TAP, *range(facts.tapped)] if facts.tapped else []
    if layers and architecture in _LAST_LAYER_TAP_ARCHITECTURES:
        layers.append(facts.tapped)
    if architecture in _FINAL_NORM_TAP_ARCHITECTURES:
        layers.append(FINAL_NORM)
    return tuple(layers)


def _remote_devices(options: ModelEngineOptions) -> list[EngineDevice]:
    """Connect to the servers of `--rpc`, and return their devices."""
    if options.rpc and (reason := llama_install.rpc_obstacle()):
        raise ModelConfigError(f"--rpc {options.rpc}: {reason}")
    return [device for name in servers.parse_names(options.rpc) for device in servers.get_proxy(name).devices]


def select_gpus(options: ModelEngineOptions) -> list[EngineDevice]:
    """Return the local GPUs that may take layers. `--device cuda:N` selects one, in a ROCm build too."""
    if options.gpus is not None:
        return list(options.gpus)
    gpus = library.gpus() if options.n_gpu_layers != 0 else []
    device_type, _, device_number = options.device.partition(":")
    if device_number:
        gpus = [gpu for gpu in gpus if gpu.name in (f"CUDA{device_number}", f"ROCm{device_number}")]
    if device_type != "cpu" and options.n_gpu_layers != 0 and not gpus:
        raise ModelConfigError(
            f"--device {options.device}: this build of llama.cpp finds no such GPU: use --device cpu"
        )
    return gpus


def _count_snapshots(facts: probe.LlamaModelFacts, options: ModelEngineOptions, *, displaces_experts: bool) -> int:
    """Return how many snapshots of its recurrent state each slot keeps.

    Snapshots cover only the last pass, so they are useless to a draft model, which rolls back several passes. They do
    not include a sliding window either. `displaces_experts` says that their VRAM could hold MoE experts instead.
    """
    if not facts.has_snapshots or facts.window or options.role == "draft model":
        return 0
    count = SNAPSHOT_BUDGET_BYTES // facts.state_bytes
    if displaces_experts and options.draft_depth:
        count = max(MOE_SNAPSHOT_BUDGET_BYTES // facts.state_bytes, options.draft_depth)
    return max(MIN_SNAPSHOTS, min(count, MAX_SNAPSHOTS))
