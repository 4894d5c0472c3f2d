"""Runs an embedding model on llama.cpp, and estimates its memory from the GGUF's header before it is loaded."""

from collections.abc import Sequence
from copy import replace

import numpy as np
from numpy.typing import NDArray

from dspark.models.config import ModelConfigError
from dspark.models.engines.device import EngineDevice
from dspark.models.engines.embedding import MAX_PASS_INPUTS, Embed, EmbeddingModel, InputTokenizer
from dspark.models.engines.engine import AUTO_LAYERS, LLAMA, ModelEngineOptions, refuse_holes
from dspark.models.engines.llama_cpp import library
from dspark.models.engines.llama_cpp.engine import LlamaCppEngine, select_gpus
from dspark.models.engines.llama_cpp.library.embedding_context import EmbeddingContext
from dspark.models.engines.llama_cpp.setup import LlamaLoadSettings
from dspark.models.files import encoder_tokenizers, gguf_purpose, kept_files
from dspark.models.files.gguf_container import gguf_paths
from dspark.models.files.gguf_target import GgufSource
from dspark.models.text.pairs import TokenSequence

VRAM_MARGIN_BYTES = 512 << 20
"""The VRAM that must remain for the GPU's runtime, and for the growth of the models that are there already."""
_FP32_BYTES = 4
_FP16_BYTES = 2


class LlamaEmbeddingModel(EmbeddingModel):
    """An `EmbeddingModel` in a GGUF, which llama.cpp computes on the CPU or on GPUs."""

    engine_name = LLAMA

    def __init__(self, source: GgufSource, options: ModelEngineOptions, context_limit: int) -> None:
        super().__init__(source, options, context_limit)
        self._settings = LlamaLoadSettings.of(options)
        self._file = source.file.container
        self._file.check_llama_cpp_formats()
        pooling = gguf_purpose.read_pooling(self._file.optional, options.pooling)
        if pooling is None:
            raise ModelConfigError(f"{source.path} names no pooling: give --pooling")
        if purpose := gguf_purpose.describe_false_embedding_model(self._file):
            raise ModelConfigError(f"{source.path} is {purpose}")
        self.pooling = pooling
        self.stated_pooling = gguf_purpose.read_pooling(self._file.optional)
        self.trained_context = self._read_size("context_length")
        self.weight_bytes = sum(path.stat().st_size for path in gguf_paths(source.path))
        architecture = self._file.required("general.architecture")
        is_encoder = gguf_purpose.is_encoder(architecture)
        self._is_causal = not is_encoder and bool(self._file.optional(f"{architecture}.attention.causal", True))
        self._has_kv_cache = not is_encoder
        self.gpus = self._choose_gpus()

    @property
    def pass_tokens(self) -> int:
        return self._options.max_num_batched_tokens or self._settings.micro_batch_tokens

    @property
    def ram_bytes(self) -> int:
        offloads_all_layers = self._settings.gpu_layers < 0
        is_in_vram = offloads_all_layers and any(not gpu.shares_memory for gpu in self.gpus)
        return self._count_mask_bytes() if is_in_vram else self._count_device_bytes()

    @property
    def kernels(self) -> str:
        return f"{library.version()}; {library.cpu_features()}"

    def read_tokenizer(self) -> InputTokenizer:
        if self._file.required("tokenizer.ggml.model") == encoder_tokenizers.WORD_PIECE:
            return encoder_tokenizers.from_gguf(self._file)
        return LlamaCppEngine.tokenizer(self.source)

    def load(self) -> Embed:
        context = self.load_context()
        path = self.source.path

        def embed(inputs: Sequence[TokenSequence]) -> NDArray[np.float32]:
            # Fail if the mapped file has been overwritten, since wrong vectors would permanently spoil a search index.
            kept_files.check(path)
            vectors = context.embed([sequence.ids.tolist() for sequence in inputs])
            kept_files.check(path)
            return vectors

        return embed

    def load_context(self) -> EmbeddingContext:
        """Load the weights, and create the llama.cpp context that computes the vectors."""
        refuse_holes(self.source, self._options)
        path = gguf_paths(self.source.path)[0]
        setup = self._settings if self.gpus else replace(self._settings, gpu_layers=0)
        model = library.LlamaWeights(path, setup, self.gpus)
        try:
            return EmbeddingContext(
                model,
                MAX_PASS_INPUTS,
                max_tokens=self._max_pass_tokens,
                micro_batch_tokens=self._micro_batch_tokens,
                pooling_type=gguf_purpose.POOLING_TYPES[self.pooling],
            )
        except ModelConfigError as error:
            raise ModelConfigError(f"llama.cpp cannot run {path} ({error}): try a smaller --max-context") from None

    @property
    def _max_pass_tokens(self) -> int:
        return max(self.max_context, self.pass_tokens)

    @property
    def _micro_batch_tokens(self) -> int:
        """The most tokens that are computed at once. Pooling and bidirectional attention need a whole input."""
        can_split_input = self._is_causal and self.pooling == "last"
        return self._settings.micro_batch_tokens if can_split_input else self._max_pass_tokens

    def _choose_gpus(self) -> list[EngineDevice]:
        """Return the GPUs to use. Unless the user has asked for them, a model that does not fit runs on the CPU."""
        gpus = select_gpus(self._options)
        is_requested = self._options.n_gpu_layers not in (None, AUTO_LAYERS) or self._options.device != "cpu"
        fits_vram = self._count_device_bytes() <= sum(max(gpu.free - VRAM_MARGIN_BYTES, 0) for gpu in gpus)
        return gpus if is_requested or fits_vram else []

    def _count_device_bytes(self) -> int:
        """Estimate the weights, the KV cache and the buffers of the longest pass."""
        hidden_size = self._read_size("embedding_length")
        heads = self._read_size("attention.head_count", 1)
        feed_forward_size = self._read_size("feed_forward_length", 4 * hidden_size)
        # Layers reuse each other's buffers, so only one layer's activations count. The outputs are added below.
        activations = self._micro_batch_tokens * (6 * hidden_size + 3 * feed_forward_size)
        activations += self._max_pass_tokens * hidden_size
        if self._settings.flash_attention == "off":
            activations += self._micro_batch_tokens * self._max_pass_tokens * heads
        kv_values = 0
        if self._has_kv_cache:
            head_size = self._read_size("attention.key_length", hidden_size // heads)
            kv_width = 2 * self._read_size("attention.head_count_kv", heads) * head_size
            kv_values = self._max_pass_tokens * self._read_size("block_count") * kv_width
        return self.weight_bytes + activations * _FP32_BYTES + kv_values * _FP16_BYTES + self._count_mask_bytes()

    def _count_mask_bytes(self) -> int:
        return self._micro_batch_tokens * self._max_pass_tokens * (_FP32_BYTES + _FP16_BYTES)

    def _read_size(self, name: str, default: int | None = None) -> int:
        """Return one of the architecture's sizes, or the largest if each layer has its own.

        A `default` also replaces 0, which a model without attention has for its heads.
        """
        key = f"{self._file.required('general.architecture')}.{name}"
        value = self._file.required(key) if default is None else self._file.optional(key, default)
        size = max(value, default=0) if isinstance(value, list) else value
        size = size or default
        if not isinstance(size, int) or size <= 0:
            raise ModelConfigError(f"{self.source.path}: {key} is no positive integer: fetch the file again")
        return size
