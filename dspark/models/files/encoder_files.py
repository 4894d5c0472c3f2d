"""Reads the sizes and the tensors of a BERT or RoBERTa encoder, from safetensors or from a GGUF.

Tensors get their GGUF names. Invariant: a tensor or a setting that would change the arithmetic is refused, and never
left out.
"""

import math
import re
from collections.abc import Mapping
from copy import replace
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from dspark.models import families
from dspark.models.config import ModelConfigError, fields_of, integer, positive
from dspark.models.files import encoder_tokenizers, safetensors_file
from dspark.models.files.gguf_container import GgufContainer
from dspark.models.files.sentence_modules import DenseLayer
from dspark.models.files.stored_tensor import StoredTensor
from dspark.models.files.weight_files import weight_files
from dspark.native.step_library import BLOCK, MAX_HEAD_DIM

GGUF_ARCHITECTURE = "bert"
"""The architecture of RoBERTa's GGUFs too."""
_ENCODER_ARCHITECTURE = re.compile(r"(Bert|Roberta|XLMRoberta|Camembert)(Model|ForMaskedLM|ForSequenceClassification)")
_GGUF_NAME_BY_MODULE = {
    "embeddings.word_embeddings": "token_embd",
    "embeddings.position_embeddings": "position_embd",
    "embeddings.token_type_embeddings": "token_types",
    "embeddings.LayerNorm": "token_embd_norm",
    "attention.self.query": "attn_q",
    "attention.self.key": "attn_k",
    "attention.self.value": "attn_v",
    "attention.output.dense": "attn_output",
    "attention.output.LayerNorm": "attn_output_norm",
    "intermediate.dense": "ffn_up",
    "output.dense": "ffn_down",
    "output.LayerNorm": "layer_output_norm",
    "pooler.dense": "cls",
    "classifier.dense": "cls",
    "classifier": "cls.output",
    "classifier.out_proj": "cls.output",
}
_CHECKPOINT_NAME = re.compile(r"(?:bert\.|roberta\.)?(?:encoder\.layer\.(\d+)\.)?(.*)\.(weight|bias|gamma|beta)")
_UNUSED_TENSOR = re.compile(r"cls\.(predictions|seq_relationship)\.|lm_head\.|.*embeddings\.(position|token_type)_ids")
_OLD_SUFFIXES = {"gamma": "weight", "beta": "bias"}
_SIZE_KEYS = {
    "hidden_size": "embedding_length",
    "intermediate_size": "feed_forward_length",
    "num_hidden_layers": "block_count",
    "num_attention_heads": "attention.head_count",
    "max_position_embeddings": "context_length",
    "layer_norm_eps": "attention.layer_norm_epsilon",
}
"""The GGUF's key for each field of config.json."""
_SUPPORTED_VALUES = {"hidden_act": "gelu", "position_embedding_type": "absolute", "is_decoder": False}
_MAX_LAYERS = 1 << 12
_ROBERTA_PADDING_ID = 1


@dataclass(frozen=True, slots=True, kw_only=True)
class EncoderConfig:
    hidden_size: int
    intermediate_size: int
    layers: int
    heads: int
    epsilon: float
    max_context: int
    padding_id: int | None = None
    """A RoBERTa's padding token. It has the position `padding_id`, and the other tokens count on from there."""
    starts_after_padding: bool = False
    """Whether a RoBERTa's table of positions lacks its rows up to `padding_id`, which a GGUF's converter cuts off."""
    has_classifier: bool = False


def is_encoder(raw: Mapping[str, Any]) -> bool:
    """Return whether a config.json describes a BERT or RoBERTa encoder."""
    return bool(_ENCODER_ARCHITECTURE.fullmatch(families.architecture_of(raw)))


def read_config(raw: Mapping[str, Any]) -> EncoderConfig:
    """Read a config.json. Raises ModelConfigError."""
    for field, supported_value in _SUPPORTED_VALUES.items():
        if (value := raw.get(field) or supported_value) != supported_value:
            raise ModelConfigError(f"{field} {value!r} is not supported in an encoder, only {supported_value!r} is")
    architecture = families.architecture_of(raw)
    has_classifier = architecture.endswith("ForSequenceClassification")
    with fields_of("config.json"):
        label_count = len(raw["id2label"]) if "id2label" in raw else raw.get("num_labels", 2)
        if has_classifier and label_count != 1:
            raise ModelConfigError(
                f"it is a classifier with {label_count} labels, and dspark serves only rerankers, which have one label"
            )
        padding_id = None
        if not architecture.startswith("Bert"):
            padding_id = integer({"pad_token_id": _ROBERTA_PADDING_ID, **raw}, "pad_token_id")
        return _read_sizes(raw, padding_id, has_classifier=has_classifier)


def _read_sizes(raw: Mapping[str, Any], padding_id: int | None, *, has_classifier: bool) -> EncoderConfig:
    first_position = 0 if padding_id is None else padding_id + 1
    config = EncoderConfig(
        hidden_size=integer(raw, "hidden_size"),
        intermediate_size=integer(raw, "intermediate_size"),
        layers=integer(raw, "num_hidden_layers"),
        heads=integer(raw, "num_attention_heads"),
        epsilon=positive(raw, "layer_norm_eps", 1e-12),
        max_context=integer(raw, "max_position_embeddings") - first_position,
        padding_id=padding_id,
        has_classifier=has_classifier,
    )
    sizes = (config.hidden_size, config.intermediate_size, config.layers, config.heads, config.max_context)
    if min(sizes) < 1 or (padding_id or 0) < 0 or config.layers > _MAX_LAYERS:
        raise ModelConfigError("the encoder's sizes are impossible: fetch the model again")
    head_dim = config.hidden_size / config.heads
    if head_dim % BLOCK or config.intermediate_size % BLOCK or head_dim > MAX_HEAD_DIM:
        raise ModelConfigError(
            f"its heads have {head_dim:g} dimensions and its FFN {config.intermediate_size}, where the kernels need "
            f"multiples of {BLOCK}: {advise_replacement(has_classifier=has_classifier)}"
        )
    return config


def advise_replacement(*, has_classifier: bool) -> str:
    """Return the remedy for a checkpoint that dspark cannot compute. No engine serves a reranker's GGUF."""
    return "take another reranker" if has_classifier else "take a GGUF of it, which llama.cpp computes"


def read_checkpoint(folder: Path, config: EncoderConfig) -> dict[str, StoredTensor]:
    """Map a checkpoint's tensors. Raises ModelConfigError."""
    tensors = {}
    for file in weight_files(folder):
        for name, tensor in safetensors_file.map_raw_tensors(file).items():
            if not _UNUSED_TENSOR.match(name):
                tensors[_to_gguf_name(name)] = safetensors_file.as_stored(file, name, tensor)[1]
    _check_tensors(config, tensors, may_lack=())
    return tensors


def _to_gguf_name(name: str) -> str:
    match = _CHECKPOINT_NAME.fullmatch(name)
    if match is None or match[2] not in _GGUF_NAME_BY_MODULE:
        return name
    layer, stem, suffix = match.groups()
    prefix = f"blk.{layer}." if layer else ""
    return f"{prefix}{_GGUF_NAME_BY_MODULE[stem]}.{_OLD_SUFFIXES.get(suffix, suffix)}"


def read_gguf(file: GgufContainer) -> tuple[EncoderConfig, dict[str, StoredTensor]]:
    """Read a GGUF's sizes, and map its tensors. Raises ModelConfigError."""
    raw = {field: file.required(f"{GGUF_ARCHITECTURE}.{key}") for field, key in _SIZE_KEYS.items()}
    config = _read_sizes(raw, padding_id=None, has_classifier=False)
    tensors = {name: file.stored(name) for name in file.tensors}
    _check_tensors(config, tensors, may_lack=(".bias", "token_types.weight"))
    # No key says that a GGUF is a RoBERTa. A multilingual BERT may have the same vocabulary, but two token types.
    token_types = tensors.get("token_types.weight")
    has_two_types = token_types is not None and math.prod(token_types.shape) > config.hidden_size
    if file.optional("tokenizer.ggml.model", "") == encoder_tokenizers.UNIGRAM and not has_two_types:
        padding_id = file.optional("tokenizer.ggml.padding_token_id", _ROBERTA_PADDING_ID)
        config = replace(config, padding_id=padding_id, starts_after_padding=True)
    return config, tensors


def list_classifier_layers(tensors: Mapping[str, StoredTensor]) -> tuple[DenseLayer, ...]:
    """Return the layers that turn a cross-encoder's first token into its logit."""
    return (
        DenseLayer(tensors["cls.weight"], tensors["cls.bias"], has_tanh=True),
        DenseLayer(tensors["cls.output.weight"], tensors["cls.output.bias"], has_tanh=False),
    )


def _check_tensors(config: EncoderConfig, tensors: Mapping[str, StoredTensor], may_lack: tuple[str, ...]) -> None:
    """Raise ModelConfigError for a missing, misshapen or unknown tensor. Names that end in `may_lack` are optional."""
    shapes = list_shapes(config, tensors)
    for name, shape in shapes.items():
        if name not in tensors and not name.endswith(may_lack):
            raise ModelConfigError(f"the encoder lacks the tensor {name}")
        if name in tensors and tensors[name].shape != shape:
            raise ModelConfigError(f"{name} has the shape {list(tensors[name].shape)} instead of {list(shape)}")
    # An embedding model may keep BERT's pooler, which sentence-transformers does not apply.
    if unknown := sorted(tensors.keys() - shapes.keys() - {"cls.weight", "cls.bias"}):
        raise ModelConfigError(f"the tensor {unknown[0]} is not supported in an encoder")


def list_shapes(config: EncoderConfig, tensors: Mapping[str, StoredTensor]) -> dict[str, tuple[int, ...]]:
    """Return the shape of each tensor. The tables of embeddings get the rows that they have in `tensors`, if enough."""
    hidden_size = config.hidden_size
    weights: dict[str, tuple[int, ...]] = {"token_embd_norm": (hidden_size,)}
    for layer in range(config.layers):
        for stem in ("attn_q", "attn_k", "attn_v", "attn_output"):
            weights[f"blk.{layer}.{stem}"] = (hidden_size, hidden_size)
        weights[f"blk.{layer}.ffn_up"] = (config.intermediate_size, hidden_size)
        weights[f"blk.{layer}.ffn_down"] = (hidden_size, config.intermediate_size)
        weights[f"blk.{layer}.attn_output_norm"] = weights[f"blk.{layer}.layer_output_norm"] = (hidden_size,)
    if config.has_classifier:
        weights |= {"cls": (hidden_size, hidden_size), "cls.output": (1, hidden_size)}
    shapes = {f"{stem}.weight": shape for stem, shape in weights.items()}
    shapes |= {f"{stem}.bias": shape[:1] for stem, shape in weights.items()}
    position_count = config.max_context
    if config.padding_id is not None and not config.starts_after_padding:
        position_count += config.padding_id + 1
    min_rows_by_name = {"token_embd.weight": 1, "token_types.weight": 1, "position_embd.weight": position_count}
    for name, min_rows in min_rows_by_name.items():
        stored_shape = tensors[name].shape if name in tensors else ()
        # A GGUF stores a table with one row as a vector.
        is_one_row = stored_shape == (hidden_size,) and name == "token_types.weight"
        shapes[name] = stored_shape if is_one_row else (max((min_rows, *stored_shape[:1])), hidden_size)
    return shapes
