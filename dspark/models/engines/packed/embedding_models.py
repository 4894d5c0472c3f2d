"""Embedding models and cross-encoders (rerankers) on the packed engine, which is dspark's CPU backend.

It runs BERT and RoBERTa encoders, and the decoders of dspark's model families. `plan` reads only the headers, and
returns a model that can estimate its memory before `load` reads the weights.

Invariant: a vector has the same bits in any batch, and with any number of threads.
"""

from abc import abstractmethod
from collections.abc import Callable, Mapping, Sequence
from copy import replace
from functools import cached_property
from itertools import accumulate, pairwise

import numpy as np

from dspark.models import families
from dspark.models.config import DecoderConfig, ModelConfigError, add_path_to_errors, read_json
from dspark.models.description import ModelDescription
from dspark.models.engines.embedding import MAX_PASS_INPUTS, Embed, EmbeddingModel, InputTokenizer
from dspark.models.engines.engine import PACKED, ModelEngineOptions, refuse_hole, refuse_holes
from dspark.models.engines.packed import native_support, quantize
from dspark.models.engines.packed.encoder import Floats, PackedEncoder, count_layer_bytes
from dspark.models.engines.packed.engine import PackedEngine
from dspark.models.engines.packed.target import PackedTarget
from dspark.models.engines.packed.weights import best_instructions, packed_bytes, packed_kind
from dspark.models.files import (
    embedding_checkpoints,
    encoder_files,
    encoder_tokenizers,
    gguf_purpose,
    holes,
    kept_files,
    safetensors_file,
    sentence_modules,
)
from dspark.models.files.encoder_files import EncoderConfig
from dspark.models.files.gguf_target import GgufSource
from dspark.models.files.sentence_modules import SentenceModules
from dspark.models.files.stored_tensor import StoredTensor, check_format
from dspark.models.files.target_source import TargetSource
from dspark.models.segments import Segment
from dspark.models.shapes import check_target
from dspark.models.text import gguf_vocabulary
from dspark.models.text.pairs import PairFormat, TokenSequence
from dspark.native.step_library import BLOCK

DEFAULT_PASS_TOKENS = 512
_ACTIVATION_BYTES_PER_HIDDEN_UNIT = 90
_KV_BYTES = 2  # of one element

type _ComputeStates = Callable[[Sequence[TokenSequence]], Sequence[Floats]]
"""A function that returns the last hidden states of each input. It may leave out tokens that are not pooled."""


def plan(source: TargetSource, options: ModelEngineOptions, context_limit: int) -> EmbeddingModel:
    """Return the unloaded model of a checkpoint or a GGUF. Raises ModelConfigError if this engine cannot run it."""
    PackedEngine.check_machine()
    with add_path_to_errors(source.path):
        if isinstance(source, GgufSource):
            return _plan_gguf(source, options, context_limit)
        folder = kept_files.locate(source.path)
        config = embedding_checkpoints.read_config(read_json(folder / "config.json"))
        modules = sentence_modules.read(folder, config.hidden_size)
        if isinstance(config, DecoderConfig):
            tensors = embedding_checkpoints.read_decoder_tensors(folder, config)
            return _DecoderModel(source, options, context_limit, config, tensors, modules)
        tensors = encoder_files.read_checkpoint(folder, config)
        return _EncoderModel(source, options, context_limit, config, tensors, modules)


def _plan_gguf(source: GgufSource, options: ModelEngineOptions, context_limit: int) -> EmbeddingModel:
    file = source.file.container
    modules = SentenceModules(pooling=gguf_purpose.read_pooling(file.optional))
    architecture = file.required("general.architecture")
    vocabulary_kind = file.required("tokenizer.ggml.model")
    if architecture == encoder_files.GGUF_ARCHITECTURE:
        if vocabulary_kind not in (encoder_tokenizers.WORD_PIECE, encoder_tokenizers.UNIGRAM):
            raise ModelConfigError(f"tokenizer.ggml.model {vocabulary_kind!r} is not supported in an encoder")
        return _EncoderModel(source, options, context_limit, *encoder_files.read_gguf(file), modules)
    if not any(architecture in family.gguf_architectures for family in families.FAMILIES):
        raise ModelConfigError(f"dspark's own engines lack the architecture {architecture!r}")
    config = replace(source.config, tied_embeddings=True)  # it needs no LM head
    if not file.optional(f"{architecture}.attention.causal", True):
        raise ModelConfigError("it is a decoder that attends in both directions")
    gguf_vocabulary.check_kind(vocabulary_kind, file.optional("tokenizer.ggml.pre", "default"))
    tensors = {name: tensor for name, tensor in source.stored() if name != "lm_head.weight"}
    for name, tensor in tensors.items():
        check_format(name, tensor.kind)
    return _DecoderModel(source, options, context_limit, config, tensors, modules)


class _PackedModel[Config: (EncoderConfig, DecoderConfig)](EmbeddingModel):
    """What encoders and decoders share: their tokenizer, and everything after the last hidden states."""

    engine_name = PACKED

    def __init__(
        self,
        source: TargetSource,
        options: ModelEngineOptions,
        context_limit: int,
        config: Config,
        tensors: Mapping[str, StoredTensor],
        modules: SentenceModules,
    ) -> None:
        super().__init__(source, options, context_limit)
        self._config: Config = config
        self._tensors = tensors
        self._modules: SentenceModules = modules
        self.stated_pooling = modules.pooling
        pooling = gguf_purpose.spell_pooling(options.pooling) if options.pooling else modules.pooling
        if pooling is None:
            raise ModelConfigError(
                f"{source.path} names no pooling, since it has no {sentence_modules.MODULES} of sentence-transformers: "
                "fetch that file, or else give the model card's pooling as --pooling mean, cls or last"
            )
        self.pooling = pooling
        self.is_normalized = modules.is_normalized
        self.trained_context = min(config.max_context, modules.max_tokens or config.max_context)

    @property
    def pass_tokens(self) -> int:
        return self._options.max_num_batched_tokens or DEFAULT_PASS_TOKENS

    @property
    def kernels(self) -> str:
        return best_instructions()

    def read_tokenizer(self) -> InputTokenizer:
        tokenizer = self._tokenizer
        if tokenizer.vocab_size > self._vocab_size:
            raise ModelConfigError(
                f"{self.source.path} has {tokenizer.vocab_size} tokens, and embeddings for only {self._vocab_size}: "
                "give it the tokenizer with which it was trained"
            )
        return tokenizer

    @cached_property
    def _tokenizer(self) -> InputTokenizer:
        source = self.source
        if not isinstance(source, GgufSource):
            folder = kept_files.locate(source.path)
            return encoder_tokenizers.from_directory(folder, lowercases=self._modules.lowercases)
        if isinstance(self._config, EncoderConfig):
            return encoder_tokenizers.from_gguf(source.file.container)
        return source.tokenizer()

    def load(self) -> Embed:
        self._refuse_holes()
        with add_path_to_errors(self.source.path):
            compute_states = self._load_network()
        dense_layers = [(layer.load(), layer.has_tanh) for layer in self._modules.dense_layers]
        kept_files.check(self.source.path)  # a file may have been overwritten during the load
        self._tensors = {}
        pooling = self.pooling

        def pool_and_project(states: Floats) -> Floats:
            vector: Floats = states.mean(axis=0) if pooling == "mean" else states[0 if pooling == "CLS" else -1]
            for (weight, bias), has_tanh in dense_layers:
                # BLAS would start threads of its own, which compete with the threads of the next pass.
                vector = np.einsum("oi,i->o", weight, vector) + bias
                vector = np.tanh(vector) if has_tanh else vector
            return vector

        return lambda inputs: np.stack([pool_and_project(states) for states in compute_states(inputs)])

    def _refuse_holes(self) -> None:
        """Refuse a weight file with a long run of zeros, as an incomplete download leaves it."""
        if isinstance(self.source, GgufSource):
            refuse_holes(self.source, self._options)
        elif not self._options.allows_zero_weights:
            tensors = {name: tensor for name, tensor in self._tensors.items() if quantize.is_stored_as_floats(tensor)}
            raw = {name: safetensors_file.RawTensor.of(tensor) for name, tensor in tensors.items()}
            refuse_hole(self.source, holes.find_in_checkpoint(raw, has_plain_norms=True))

    @property
    @abstractmethod
    def _vocab_size(self) -> int: ...

    @abstractmethod
    def _load_network(self) -> _ComputeStates: ...


class _EncoderModel(_PackedModel[EncoderConfig]):
    def __init__(
        self,
        source: TargetSource,
        options: ModelEngineOptions,
        context_limit: int,
        config: EncoderConfig,
        tensors: Mapping[str, StoredTensor],
        modules: SentenceModules,
    ) -> None:
        if config.has_classifier:
            if options.pooling or modules.pooling:
                raise ModelConfigError(f"{source.path} is a reranker, which has no pooling: serve it without one")
            modules = replace(modules, pooling="CLS", dense_layers=encoder_files.list_classifier_layers(tensors))
        super().__init__(source, options, context_limit, config, tensors, modules)
        self.is_cross_encoder = config.has_classifier
        if config.has_classifier:
            self.score_activation = sentence_modules.read_score_activation(kept_files.locate(source.path))
        self.weight_bytes = count_layer_bytes(config) + tensors["token_embd.weight"].data.nbytes
        self._embedding_rows = tensors["token_embd.weight"].shape[0]

    @property
    def _vocab_size(self) -> int:
        return self._embedding_rows

    @property
    def ram_bytes(self) -> int:
        rows = max(self.max_context, self.pass_tokens)
        return self.weight_bytes + rows * self._config.hidden_size * _ACTIVATION_BYTES_PER_HIDDEN_UNIT

    def read_pair_format(self) -> PairFormat | None:
        if not self.is_cross_encoder:
            return None
        assert isinstance(self._tokenizer, encoder_tokenizers.EncoderTokenizer)
        with add_path_to_errors(self.source.path):
            return self._tokenizer.find_pair_format()

    def _load_network(self) -> _ComputeStates:
        is_cls = self.pooling == "CLS"
        return PackedEncoder(
            self._config, self._tensors, first_tokens_only=is_cls, threads=self._options.threads
        ).encode


class _DecoderModel(_PackedModel[DecoderConfig]):
    def __init__(
        self,
        source: TargetSource,
        options: ModelEngineOptions,
        context_limit: int,
        config: DecoderConfig,
        tensors: Mapping[str, StoredTensor],
        modules: SentenceModules,
    ) -> None:
        if reason := native_support.obstacle(config):
            raise ModelConfigError(reason)
        if config.ngrams:
            raise ModelConfigError("its n-gram embeddings are not supported in an embedding model")
        check_target(config, tensors)
        self.can_quantize = all(map(quantize.is_stored_as_floats, tensors.values()))
        if self.can_quantize:
            tensors = dict(quantize.quantized(tensors.items(), options.quantization))
        super().__init__(source, options, context_limit, config, tensors, modules)
        self.weight_bytes = sum(packed_bytes(packed_kind(tensor), tensor.shape) for tensor in tensors.values())

    @property
    def _vocab_size(self) -> int:
        return self._config.vocab_size

    @property
    def ram_bytes(self) -> int:
        description = ModelDescription.of_decoder(self._config, _KV_BYTES, compiled=True, positions=self.max_context)
        # The slot of a pass's n-th longest input never holds more than an n-th of the pass.
        lengths = [self.max_context, *(self.pass_tokens // n + BLOCK for n in range(2, MAX_PASS_INPUTS + 1))]
        cache_bytes = sum(lengths) * description.position_bytes + MAX_PASS_INPUTS * description.slot_bytes
        activation_bytes = self.pass_tokens * self._config.hidden_size * _ACTIVATION_BYTES_PER_HIDDEN_UNIT
        return int(self.weight_bytes + cache_bytes + activation_bytes)

    def _load_network(self) -> _ComputeStates:
        has_int8_activations = self._options.dtype == PACKED
        target = PackedTarget(
            self._config,
            self._tensors,
            max_positions=self.max_context,
            int8_activations=has_int8_activations,
            threads=self._options.threads,
            kv_bytes=_KV_BYTES,
            int16_kv=has_int8_activations and not self._config.indexer,
        )
        return _DecoderStates(target, self.max_context, self.pass_tokens, self.pooling).compute


class _DecoderStates:
    """Computes a decoder's last hidden states, of only those tokens that are pooled."""

    def __init__(self, target: PackedTarget, max_context: int, pass_tokens: int, pooling: str) -> None:
        # A pass returns hidden states only for tokens with logits. The logits are not needed, so compute the fewest.
        target.restrict_logits(np.arange(min(BLOCK, target.config.vocab_size)))
        self._target = target
        self._cache = target.new_cache(MAX_PASS_INPUTS, max_context)
        self._pass_tokens = pass_tokens
        self._pooled = {"mean": slice(None), "CLS": slice(1), "last": slice(-1, None)}[pooling]

    def compute(self, inputs: Sequence[TokenSequence]) -> list[Floats]:
        # Longer inputs get the lower slots, so that most slots never touch much memory.
        order = sorted(range(len(inputs)), key=lambda index: -len(inputs[index]))
        token_lists = [inputs[index].ids.tolist() for index in order]
        states_by_input: list[list[Floats]] = [[] for _ in inputs]
        for start in range(0, len(token_lists[0]), self._pass_tokens):
            chunks = [text[start : start + self._pass_tokens] for text in token_lists if len(text) > start]
            segments = [Segment(slot, start, chunk, start + len(chunk)) for slot, chunk in enumerate(chunks)]
            first_rows = accumulate(map(len, chunks), initial=0)
            pooled_rows = [range(begin, end)[self._pooled] for begin, end in pairwise(first_rows)]
            result = self._target.forward(
                self._cache, segments, logit_rows=[row for part in pooled_rows for row in part]
            )
            ends = list(accumulate(map(len, pooled_rows)))
            for slot, states in enumerate(np.split(result.hidden.copy(), ends[:-1])):
                states_by_input[order[slot]].append(states)
        return [np.concatenate(part) for part in states_by_input]
