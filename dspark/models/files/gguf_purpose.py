"""Recognises the GGUFs that generate no text: embedding models, rerankers, image encoders and LoRA adapters.

dspark serves the embedding models. For the other files, this module writes an error that says what the file is.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from dspark.models.files.lora_advice import explain_gguf_merge

if TYPE_CHECKING:
    from dspark.models.files.gguf_container import GgufContainer

ReadValue = Callable[[str, Any], Any]
"""A function that takes a key of the metadata and its default."""

_POOLING_NAMES = {1: "mean", 2: "CLS", 3: "last"}
"""The values of `llama_pooling_type` that give one vector for a text."""
POOLING_TYPES = {name: pooling_type for pooling_type, name in _POOLING_NAMES.items()}
_RANK_POOLING = 4
_RERANKER_REMEDY = "name its checkpoint if it is a BERT, a RoBERTa or a language model, and else take another reranker"
_RERANKER = f"a reranker, which dspark serves only from safetensors: {_RERANKER_REMEDY}"
_GEMMA_DENSE_TENSORS = ("dense_2.weight", "dense_3.weight")


def read_pooling(read_value: ReadValue, requested: str | None = None) -> str | None:
    """Return how an embedding model pools its tokens' states, or None for any other GGUF.

    An embedding model may have the architecture of a language model, so only this key tells the two apart.
    `requested` is the value of --pooling. It replaces the key, except in a reranker or an image encoder.
    """
    if _is_adapter(read_value):
        return None
    is_image_encoder = read_value("general.architecture", "") == "clip"
    if requested and not is_image_encoder and _read_pooling_type(read_value) != _RANK_POOLING:
        return spell_pooling(requested)
    return _POOLING_NAMES.get(_read_pooling_type(read_value))


def spell_pooling(option: str) -> str:
    """Return the name of the pooling that a value of --pooling stands for."""
    return next(name for name in POOLING_TYPES if name.lower() == option)


def is_encoder(architecture: str) -> bool:
    """Return whether an architecture attends in both directions, and so generates no text."""
    if architecture == "pangu-embedded":  # a language model for embedded devices
        return False
    return "bert" in architecture or "embed" in architecture or architecture == "t5encoder"


def describe_other_purpose(read_value: ReadValue, requested_pooling: str | None = None) -> str | None:
    """Return what a GGUF is and what to do instead, or None if it may be a language model or an embedding model."""
    if _is_adapter(read_value):
        return f"only a LoRA adapter, and dspark applies none: {explain_gguf_merge()}"
    if read_pooling(read_value, requested_pooling):
        return None
    architecture = str(read_value("general.architecture", ""))
    if architecture == "clip":
        return "an image encoder (mmproj), not a language model: name the model's own GGUF"
    pooling_type = _read_pooling_type(read_value)
    if pooling_type == _RANK_POOLING:
        return _RERANKER
    if pooling_type > 0 or is_encoder(architecture):
        return (
            f"a reranker, or an embedding model without mean, CLS or last pooling in {architecture}.pooling_type: "
            "serve an embedding model with the --pooling that its model card names, and a reranker from safetensors"
        )
    return None


def describe_false_embedding_model(file: GgufContainer) -> str | None:
    """Return what a GGUF with a pooling really is, if its tensors cannot give the vectors that its author meant."""
    if _has_classifier(file):
        return _RERANKER
    missing = [name for name in _GEMMA_DENSE_TENSORS if name not in file.tensors]
    if missing and file.required("general.architecture") == "gemma-embedding":
        return (
            f"EmbeddingGemma without its dense layers ({', '.join(missing)}), and would give other and worse vectors: "
            "take another GGUF, or convert the model with `convert_hf_to_gguf.py --sentence-transformers-dense-modules`"
        )
    return None


def _has_classifier(file: GgufContainer) -> bool:
    """Return whether a model ends in scores. A square `cls.weight` is a pooler, which embedding models may keep."""
    cls_weight = file.tensors.get("cls.weight")
    return "cls.output.weight" in file.tensors or (
        cls_weight is not None and cls_weight.n_elements != cls_weight.shape[0] ** 2
    )


def _is_adapter(read_value: ReadValue) -> bool:
    return bool(read_value("general.type", "") == "adapter")


def _read_pooling_type(read_value: ReadValue) -> int:
    pooling_type = read_value(f"{read_value('general.architecture', '')}.pooling_type", 0)
    return pooling_type if isinstance(pooling_type, int) else 0
