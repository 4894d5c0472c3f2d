"""The engine `llama.cpp`: any GGUF that it knows, on CPUs and on every GPU that it has a back end for."""

from __future__ import annotations

import logging
from dataclasses import replace
from pathlib import Path

from dspark.models.config import REPLAYED_ROWS, RING_ROWS, ModelConfigError
from dspark.models.description import Description
from dspark.models.engines.decoders import DecoderEngine
from dspark.models.engines.device import RPC, Device
from dspark.models.engines.engine import AUTO, PACKED, ModelEngine, Options, OutOfScopeError
from dspark.models.engines.footprint import Footprint
from dspark.models.engines.llama_cpp import library, llama_install, offload, probe
from dspark.models.engines.llama_cpp.rpc import servers
from dspark.models.engines.llama_cpp.setup import Setup
from dspark.models.engines.llama_cpp.target import HEADER_BYTES, LlamaCppTarget
from dspark.models.engines.llama_cpp.tokenizer import LlamaCppTokenizer
from dspark.models.engines.shares import Share
from dspark.models.files.gguf_container import gguf_paths
from dspark.models.files.gguf_target import GgufSource
from dspark.models.files.target_source import TargetSource
from dspark.models.files.weight_digests import file_digest
from dspark.models.saved import PIECE
from dspark.models.segments import FINAL_NORM
from dspark.models.text.tokenizer import ChatTokenizer
from dspark.native import step_library
from dspark.process import host_memory, huge_pages

logger = logging.getLogger(__name__)

WITH_HEADS = frozenset(
    {"bailingmoe3", "cohere2moe", "deepseek2", "deepseek32", "deepseek4", "glm-dsa", "glm4moe", "glm5-next", "hy_v3"}
    | {"mellum", "mimo2", "nemotron_h_moe", "qwen35", "qwen35moe", "qwen3next", "qwen4exp", "step35", "xing4_0"}
)
"""The architectures that have a graph for their MTP head."""
_WITH_STATE = WITH_HEADS | {"gemma4", "nemotron_h"}
"""Their tap `FINAL_NORM` is the state that such a head reads, which in a few of them lies before that norm."""
_WITH_LAST_TAP = frozenset({"deepseek4", "mimo2", "minimax-m3", "mistral-large4", "nemotron_h", "nemotron_h_moe"})
"""They give the output of their last layer too, which their DSpark and DFlash drafters read."""
WITH_INDEXERS = frozenset({"glm5-next", "qwen4exp"})
"""Their caches, and their heads', abort the library if a sequence is to share only some rows of another."""
FEWEST_SNAPSHOTS, MOST_SNAPSHOTS, SNAPSHOT_BYTES = 3, 16, 256 << 20
"""Each draft of a round takes a further recurrent state in every slot. Beyond the fewest they get so much memory."""
WINDOW_ROLLBACK = 32
"""The drafts of the deepest round. A draft model that works ahead takes back two rounds."""
NEAR_TIES = (
    "llama.cpp's logits depend on the batch, so drafts and other requests can change greedy text where two tokens "
    "nearly tie; sampling stays exact for the logits that it computes"
)


class LlamaCppEngine(ModelEngine):
    dtype = PACKED

    def __init__(self, source: TargetSource, options: Options) -> None:
        super().__init__(source, options)
        gguf, self._parts = _gguf(source)
        file = gguf.file.container
        sizes = gguf.file.sizes()
        facts = probe.facts_of(self._parts[0], file_digest(self._parts), Setup.of(options))
        architecture = file.required("general.architecture")
        template = file.optional("tokenizer.chat_template", "")
        facts = replace(facts, moves_rows=facts.moves_rows and architecture not in WITH_INDEXERS)
        self.gpus = [*_remote(options), *gpus_of(options)]
        self._snapshots = _snapshots(facts, options)
        self.kernels = "; ".join([library.version(), library.instructions(), *(gpu.description for gpu in self.gpus)])
        self.layout = f"keys {options.cache_type_k}, values {options.cache_type_v}, flash {options.flash_attn}"
        trained = file.optional(f"{architecture}.rope.scaling.original_context_length", 0)
        self._short_context = trained if "rope_factors_long.weight" in file.tensors else 0
        state_bytes = facts.state_bytes + facts.window * facts.position_bytes
        # A cache has a sequence for moving rows, and a verifier's planner times passes in one of a single short slot.
        spares = 2 if options.role == "verifier" else 1
        tapped = facts.tapped + (facts.tapped > 0 and architecture in _WITH_LAST_TAP)
        self._facts, self._with_all_rows = (
            facts,
            Description(
                sizes.hidden_size,
                sizes.vocab_size,
                sizes.layers,
                sizes.tied_embeddings,
                sizes.gemma,
                max_context=facts.max_context,
                even_passes=not file.optional(f"{architecture}.expert_count", 0),
                cold_sizes=bool(options.rpc),  # llama.cpp asks its servers about each new shape of a tensor
                position_bytes=facts.position_bytes,
                slot_bytes=(1 + self._snapshots) * facts.state_bytes,
                saved_state_bytes=state_bytes + HEADER_BYTES * (facts.window + sizes.layers) if facts.recurrent else 0,
                spare_bytes=spares * (1 + self._snapshots) * facts.state_bytes,
                pools=True,
                eos_ids=tuple(token for spelling, token in facts.ends.items() if spelling and spelling in template),
                tap_layers=(*range(tapped), *[FINAL_NORM] * (architecture in _WITH_STATE)),
                head_width=gguf.file.head_width(),
                rollback=self._snapshots or REPLAYED_ROWS if facts.recurrent else None,
                replays=facts.recurrent and not self._snapshots,
                copies_prefixes=facts.moves_rows,
                saves_prefixes=facts.moves_rows,
                saves_states=facts.recurrent and facts.moves_rows,
                cuts_anywhere=True,  # see NEAR_TIES
            ),
        )
        self.description = self._described(facts.max_context)

    @staticmethod
    def check_machine() -> None:
        if reason := library.obstacle():
            raise OutOfScopeError(reason)

    @staticmethod
    def check_options(options: Options) -> None:
        if options.engine == AUTO:  # its cache has 8 bits on any device
            DecoderEngine.check_options(replace(options, kv_cache_dtype="auto"))
        if options.quantization != "none":
            raise OutOfScopeError(
                f"--quantization {options.quantization}: llama.cpp runs a file as it is: take a quantised GGUF instead"
            )
        Setup.of(options)
        servers.names(options.rpc)

    @staticmethod
    def tokenizer(source: TargetSource) -> ChatTokenizer:
        LlamaCppEngine.check_machine()
        gguf, parts = _gguf(source)
        gguf.file.container.required("tokenizer.ggml.model")
        probe.check_vocabulary(parts[0], file_digest(parts))
        return LlamaCppTokenizer(library.Vocabulary(parts[0]))

    def weight_bytes(self) -> float:
        return sum(part.stat().st_size for part in self._parts)

    def footprint(self) -> Footprint:
        scores = offload.score_bytes(self)
        layers = offload.of(self)
        copies = int(self._facts.recurrent)  # see `RecurrentSlots`
        return replace(
            super().footprint(),
            states_per_slot=copies,
            cache_is_cleared=True,
            score_bytes=scores,
            on_gpu=False,
            offload=layers,
        )

    def _load(self, positions: int | None, share: Share | None) -> LlamaCppTarget:
        setup = replace(Setup.of(self.options, step_library.threads()), short_context=self._short_context)
        on = self.gpus if setup.gpu_layers else ()
        # A pass on the CPU is quicker without page walks. But only a mapped file can give way when memory is short.
        own = self.weight_bytes()
        layers = offload.of(self)
        if layers and on:
            own -= layers.parts[-1 if layers.layers is None else layers.layers].weight_bytes
        is_read = (
            all(gpu.backend == RPC for gpu in on) and huge_pages.are_offered() and own <= host_memory.free_bytes() / 2
        )
        model = library.Model(self._parts[0], setup, on, in_huge_pages=is_read)
        if self.options.role == "verifier":
            logger.info(NEAR_TIES)
        return LlamaCppTarget(model, self._described(positions or self._facts.max_context), self._snapshots)

    def _described(self, positions: int) -> Description:
        """For slots of that length. Layers with a window keep only that, if it is less."""
        own = self._with_all_rows
        window = self._facts.window
        row_bytes = self._facts.window_bytes
        rollback = WINDOW_ROLLBACK * (2 if self.options.role == "draft model" else 1)
        if not row_bytes or positions <= window + rollback:
            return own
        # Cells come in multiples of PIECE, also those of the cache in which a verifier's planner times passes.
        spare_cells = RING_ROWS - rollback + -window % PIECE + PIECE * (self.options.role == "verifier")
        return replace(
            own,
            position_bytes=own.position_bytes - row_bytes,
            slot_bytes=(window + rollback) * row_bytes,
            spare_bytes=spare_cells * row_bytes,
            saved_state_bytes=window * (row_bytes + HEADER_BYTES) + HEADER_BYTES * own.layers,
            rollback=rollback,
            saves_states=True,
            window=window,
        )


def _gguf(source: TargetSource) -> tuple[GgufSource, list[Path]]:
    if not isinstance(source, GgufSource):
        raise OutOfScopeError("it reads only GGUF files")
    return source, gguf_paths(source.path)


def _remote(options: Options) -> list[Device]:
    if options.rpc and (reason := llama_install.rpc_obstacle()):
        raise ModelConfigError(f"--rpc {options.rpc}: {reason}")
    return [device for name in servers.names(options.rpc) for device in servers.conduit(name).devices]


def gpus_of(options: Options) -> list[Device]:
    """`--device cuda:N` names one; ROCm's build has the same numbers."""
    if options.gpus is not None:
        return list(options.gpus)
    found = library.gpus() if options.n_gpu_layers != 0 else []
    kind, _, number = options.device.partition(":")
    if number:
        found = [gpu for gpu in found if gpu.name in (f"CUDA{number}", f"ROCm{number}")]
    if kind != "cpu" and options.n_gpu_layers != 0 and not found:
        raise ModelConfigError(
            f"--device {options.device}: this build of llama.cpp finds no such GPU: use --device cpu"
        )
    return found


def _snapshots(facts: probe.Facts, options: Options) -> int:
    """They reach back only within one pass, while a draft model takes back several. Nor do they hold a window."""
    if not facts.has_snapshots or facts.window or options.role == "draft model":
        return 0
    return max(FEWEST_SNAPSHOTS, min(SNAPSHOT_BYTES // facts.state_bytes, MOST_SNAPSHOTS))
