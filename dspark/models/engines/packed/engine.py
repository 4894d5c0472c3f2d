"""The engine `packed`, dspark's CPU backend: one call into its C kernels runs a whole forward pass, without torch.

*Packed* weights keep the number format of their file, unless `--quantization` or `--dtype fp32` converts them. This
module accepts or refuses a model, sizes it for the memory plan, and loads it: whole, as a tensor-parallel rank's share,
or as a pipeline stage.

`layout` is a string that lists everything that affects the bits of KV entries. It is part of the key of a prefix that
is cached on disk, so that entries which were computed differently are never reused. A *KV transform* evens out the
outliers of a head's keys before they are quantised to 8 bits (`kv_transforms.py`).
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from copy import replace
from functools import partial
from typing import Any, cast

from dspark.models.config import DecoderConfig, ModelConfigError, add_path_to_errors
from dspark.models.description import ModelDescription
from dspark.models.engines import arithmetic, layer_ranges
from dspark.models.engines.decoders import DecoderEngine
from dspark.models.engines.engine import AUTO, PACKED, ModelEngineOptions
from dspark.models.engines.layer_ranges import LayerCost, ModelCosts
from dspark.models.engines.packed import native_support, quantize, weight_cache
from dspark.models.engines.packed.saved_layers import SavedLayers
from dspark.models.engines.packed.stage import PackedStage
from dspark.models.engines.packed.target import PackedTarget
from dspark.models.engines.packed.thread_tuner import make_thread_tuner
from dspark.models.engines.packed.weight_memory import WeightMemory
from dspark.models.engines.packed.weights import best_instructions, packed_bytes, packed_kind
from dspark.models.engines.shares import RankShare, divides_into_whole_blocks
from dspark.models.files.stored_tensor import StoredTensor
from dspark.models.files.target_source import TargetSource
from dspark.native import step_library

_KV_FORMATS_BY_BYTES = {1: "int8", 2: "f16", 4: "fp32"}


def _uses_int16_kv(config: DecoderConfig, options: ModelEngineOptions) -> bool:
    """Return whether the KV cache holds 16-bit integers instead of fp16. Block-sparse attention needs floats."""
    is_default = options.dtype == PACKED and options.kv_cache_dtype == AUTO
    return is_default and not config.indexer


def _fit_rings_to_images(config: DecoderConfig, options: ModelEngineOptions) -> DecoderConfig:
    """Enlarge the ring buffers of Gemma 4's sliding windows, so that the requested image size fits one pass.

    Gemma 3's images have a fixed size, and tensor-parallel ranks take no images.
    """
    if config.image_attention != "window_layers" or options.ranks > 1:
        return config
    spare_tokens = max(config.ring_spare_tokens, step_library.padded(options.image_span_tokens))
    return replace(config, ring_spare_tokens=spare_tokens)


def _count_packed_bytes(tensor: StoredTensor) -> int:
    return packed_bytes(packed_kind(tensor), tensor.shape)


def _describe_kv_transforms(config: DecoderConfig) -> str:
    """Return the part of the layout that says that some KV heads have a transform."""
    key_biases = f", key biases {arithmetic.KEY_BIAS_VERSION}" if config.qkv_bias else ""
    return f", KV transforms {arithmetic.KV_TRANSFORM_VERSION}{key_biases}"


class PackedEngine(DecoderEngine):
    reads_ternary_formats = True
    supports_pipeline_parallel = True
    portable_kernels = arithmetic.PACKED_KERNELS_LABEL

    def __init__(self, source: TargetSource, options: ModelEngineOptions) -> None:
        super().__init__(source, options)
        obstacle = native_support.obstacle(source.config)
        if obstacle and options.pipeline_stages > 1:
            raise ModelConfigError(
                f"--pipeline-parallel-size {options.pipeline_stages}: only the engine {PACKED} has pipeline stages, "
                f"and it cannot run this target, because {obstacle}: give 1"
            )
        layer_ranges.check_stages(source.config, options.pipeline_stages)
        if obstacle and options.needs_packed:
            raise ModelConfigError(
                f"{options.needs_packed}: this target cannot run from packed weights, because {obstacle}: "
                "leave the option out"
            )
        if obstacle or not (options.packed or divides_into_whole_blocks(source.config, options.ranks)):
            raise ModelConfigError(obstacle or f"the native pass needs {step_library.BLOCK} columns for each rank")
        self._kv_bytes = 4  # of one element, with --dtype fp32
        if options.packed:
            self._kv_bytes = 1 if options.kv_cache_dtype == "int8" else 2
        self._config = _fit_rings_to_images(source.config, options)
        self.description = ModelDescription.of_decoder(self._config, self._kv_bytes, compiled=True)
        self.dtype = options.dtype
        self.kernels = best_instructions()
        # Existing prefix files have this string in their keys, so it stays. Raise `arithmetic.VERSION` instead.
        self.layout = "packed 16, panels of 16"
        if source.config.hadamard_rotation:  # dspark 0.6.0 ignored the rotation, so its cached prefixes are wrong
            self.layout += ", Hadamard rotation"
        self._int16_kv = _uses_int16_kv(source.config, options)
        self.kv_cache_format = "int16" if self._int16_kv else _KV_FORMATS_BY_BYTES[self._kv_bytes]
        if self._int16_kv:
            self.layout += f", 16-bit attention {arithmetic.INT16_ATTENTION_VERSION}"
        if self._kv_bytes == 1 and not source.config.indexer:
            self.layout += f", 8-bit attention {arithmetic.BYTE_ATTENTION_VERSION}"
        if source.config.delta_net:
            self.layout += f", Gated DeltaNet {arithmetic.DELTA_NET_VERSION}"
        self._layout_before_load = self.layout
        self._weight_bytes: int | None = None
        self._prepared_memory: WeightMemory | None = None
        self._cache_entry: weight_cache.WeightCacheEntry | None = None
        self._store_weights: Callable[[], None] | None = None

    @staticmethod
    def check_machine() -> None:
        if step_library.library() is None:
            raise ModelConfigError(
                "packed weights need the compiled library: install again with a C compiler, and without DSPARK_NATIVE=0"
            )

    @staticmethod
    def check_options(options: ModelEngineOptions) -> None:
        if options.pipeline_stages > 1 and (options.device != "cpu" or options.dtype == "bf16"):
            conflicting_option = "--dtype bf16" if options.device == "cpu" else f"--device {options.device}"
            raise ModelConfigError(
                f"--pipeline-parallel-size {options.pipeline_stages} does not go with {conflicting_option}, "
                f"because only the engine {PACKED} has pipeline stages: "
                "leave one of them out, or use --tensor-parallel-size"
            )
        DecoderEngine.check_options(options)
        if options.device != "cpu":
            raise ModelConfigError(f"it runs on CPUs only: leave it out, or leave out --device {options.device}")
        if options.dtype == "bf16":
            raise ModelConfigError("it does not compute in bf16: leave it out, or leave out --dtype bf16")

    def weight_bytes(self) -> float:
        if self._weight_bytes is None:  # startup calls this several times
            self._weight_bytes = sum(map(_count_packed_bytes, self._tensors().values()))
        return self._weight_bytes

    def list_costs(self, positions: int | None = None) -> ModelCosts:
        """Return what each layer costs in slots of this length, for dividing the layers among pipeline stages."""
        config = self._config
        weight_bytes: Counter[int | None] = Counter()  # by layer, and None for the tensors outside the layers
        for name, tensor in self._tensors().items():
            weight_bytes[layer_ranges.find_layer(name)] += _count_packed_bytes(tensor)
        layers = []
        for index, multiplications in enumerate(layer_ranges.count_products(config)):
            layer_config = layer_ranges.slice_config(config, range(index, index + 1))
            cache = ModelDescription.of_decoder(layer_config, self._kv_bytes, compiled=True, positions=positions)
            layers.append(LayerCost(multiplications, weight_bytes[index], cache.position_bytes, cache.slot_bytes))
        return ModelCosts(layers, ends=LayerCost(config.vocab_size * config.hidden_size, weight_bytes[None]))

    def load_stage(self, positions: int | None, layers: range) -> PackedStage:
        """Load one pipeline stage. Of the weights, it loads only those that `layer_ranges.holds_tensor` names."""
        config = self._config
        layer_ranges.check_stages(config, stage_count=2)
        self._refuse_holes()
        with add_path_to_errors(self.source.path):
            self._log_quantization()
            has_ngrams = config.ngrams is not None and config.ngrams.layer in layers
            tensors = self._tensors()
            stage = PackedStage(config, tensors, layers, **self._list_arguments(positions, has_ngrams))
            self._configure(stage, tensors, tunes_threads=True)
            suppressed = self.source.suppressed_ids() if stage.is_last else ()
            return cast(PackedStage, self._finish_load(stage, suppressed))

    def join_stages(self, last: PackedStage, cut: Sequence[range], layouts: Sequence[str]) -> SavedLayers | None:
        """Return the converter between the pipeline stages' saved KV entries and the whole target's format.

        `cut` holds the layers of each stage, and `layouts` the layout of each stage before `last`. The result is None
        if any stage computes other bits than this machine would.
        """
        all_layouts = [*layouts, last.description.layout]
        # The whole target has KV transforms if any of its layers has.
        if len({layout.replace(_describe_kv_transforms(self.source.config), "") for layout in all_layouts}) > 1:
            return None
        return SavedLayers(self._config, cut, max(all_layouts, key=len), self._kv_bytes, last.whole.window)

    def _tensors(self) -> dict[str, StoredTensor]:
        """Return the tensors, each marked with the format that it gets when it is loaded."""
        stored = self.source.stored()
        if self.options.packed:
            return dict(quantize.quantized(stored, self._quantization()))
        return dict(quantize.expanded(stored))

    def _quantization(self) -> str:
        """Return the quantisation to apply at load.

        A draft model in floats is always quantised. That speeds up its pass, and can change the acceptance rate but
        not the output.
        """
        if self.options.role == "draft model" and all(
            quantize.is_stored_as_floats(tensor) for _, tensor in self.source.stored()
        ):
            return self.options.draft_quantization
        return self.options.quantization

    @contextmanager
    def caching_weights(self) -> Iterator[None]:
        budget_bytes = weight_cache.read_budget_bytes()
        if weight_cache.MIN_WEIGHT_BYTES <= self.weight_bytes() <= budget_bytes:
            identity = f"{self.source.path.absolute()} {self.dtype} {self.options.quantization} {self.kernels}"
            self._cache_entry = weight_cache.WeightCacheEntry(identity, budget_bytes)
        try:
            yield
            if self._store_weights:
                self._store_weights()
        finally:
            self._cache_entry = None
            self._store_weights = None

    def prepare_load(self) -> None:
        is_cached = self._cache_entry is not None and self._cache_entry.begin_reading()
        if self.options.threads != 1 and not is_cached:
            self._prepared_memory = WeightMemory(int(self.weight_bytes()))
            self._prepared_memory.begin_clearing()

    def _load(self, positions: int | None, share: RankShare | None) -> PackedTarget:
        arguments = self._list_arguments(positions, has_ngrams=self._config.ngrams is not None)
        tensors = self._tensors()
        memory, self._prepared_memory = self._prepared_memory, None
        entry, self._cache_entry = self._cache_entry, None
        if entry is None or share is not None:
            model = PackedTarget(self._config, tensors, share=share, memory=memory, **arguments)
        else:
            make_key = partial(weight_cache.make_key, self.source, tensors, self._config, self.dtype, self.kernels)
            key = make_key()
            mapped = entry.take(key)
            model = PackedTarget(self._config, tensors, memory=mapped or memory, **arguments)
            if mapped is None and key == make_key():  # else the files have changed meanwhile
                self._store_weights = partial(entry.store, key, model.panels.packed_data, model.panels.layouts)
        # A rank does not tune its threads, because its passes also wait for the other ranks.
        self._configure(model, tensors, tunes_threads=share is None)
        return model

    def _list_arguments(self, positions: int | None, has_ngrams: bool) -> dict[str, Any]:
        """Return the keyword arguments that a whole target, a rank's share and a pipeline stage have in common."""
        return {
            "max_positions": positions,
            "int8_activations": self.options.dtype == PACKED,
            "threads": self.options.threads,
            "kv_bytes": self._kv_bytes,
            "int16_kv": self._int16_kv,
            "ngram_table": self.source.ngram_table() if has_ngrams else None,
        }

    def _configure(self, model: PackedTarget, tensors: Mapping[str, StoredTensor], *, tunes_threads: bool) -> None:
        """Set up the threads of a loaded model, and complete the layout."""
        options = self.options
        if options.may_use_efficiency_cores and tunes_threads:
            model.use_thread_tuner(make_thread_tuner(step_library.threads()))
        if options.role == "verifier":
            step_library.share_threads_with_sampling(options.threads)
        self.layout = self._layout_before_load
        if any(tensor.is_rounded_to_16_bits for tensor in tensors.values()):
            self.layout += ", FP8 in 16 bits"  # dspark 0.8.0 stored its prefixes from such weights in fp32
        if model.has_kv_transforms:  # this depends on the weights, and so is not known earlier
            self.layout += _describe_kv_transforms(self.source.config)
