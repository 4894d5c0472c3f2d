"""Says whether a model on disk can be served, for the commands that list many models and load none.

It reads only a checkpoint's configuration, or as little of a GGUF's header as it can.

Invariant: a refusal here has the same text as the error of `dspark serve`, without the model's path. `serve` reads
more, and may refuse a model that passes here.
"""

import os
from contextlib import suppress
from pathlib import Path
from typing import Any

from msgspec import Struct

from dspark.drafters.blocks import drafter_layouts
from dspark.drafters.on_llama_cpp import graph
from dspark.hub import ollama, wrong_names
from dspark.models import families
from dspark.models.config import ModelConfigError, read_json, without_path
from dspark.models.engines import register
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.files import embedding_checkpoints, gguf_container, gguf_purpose, sentence_modules
from dspark.models.text.tokenizer_files import chat_template, tokenizer_config
from dspark.targets.source import DirectorySource, GgufSource

DEFAULT_EMBEDDING_CONTEXT_TOKENS = 8192
"""The longest input of an embedding model without --max-context. An encoder's memory grows with its square."""


class ModelSummary(Struct, frozen=True, kw_only=True):
    """What is known of a model without loading it."""

    refusal: str | None = None
    """Why it cannot be served, with the remedy."""
    is_drafter: bool = False
    """Whether it is refused only because it is a drafter, and cannot be served as a target."""
    is_damaged_gguf: bool = False
    """Whether it is refused because its header is unreadable, as it is while the file is being copied."""
    is_for_chat: bool = True
    """Whether it suits a chat. That excludes embedding models, and checkpoints without a chat template."""
    is_embedding_model: bool = False
    """Whether it gives vectors or scores, and generates no text."""
    is_cross_encoder: bool = False
    """Whether it is a reranker, which gives scores instead of vectors."""
    max_context_tokens: int | None = None


_DRAFTER = ModelSummary(refusal="it is a drafter: name its target, and give this as --drafter", is_drafter=True)


def summarize(path: Path, pooling: str | None = None) -> ModelSummary:
    """Describe a GGUF or a model's folder. `pooling` is the --pooling with which it will be served."""
    is_checkpoint = os.path.isdir(path)
    try:
        return _summarize_checkpoint(path, pooling) if is_checkpoint else _summarize_gguf(path, pooling)
    except Exception as error:  # whatever a damaged file holds, the other models must still be listed
        folder = path if is_checkpoint else path.parent
        return ModelSummary(refusal=str(error).replace(f"{folder}{os.sep}", ""), is_damaged_gguf=not is_checkpoint)


def _summarize_checkpoint(folder: Path, pooling: str | None) -> ModelSummary:
    if wrong_names.has_only_an_adapter(folder):
        return ModelSummary(refusal=f"it has {wrong_names.ONLY_AN_ADAPTER}")
    if adapter_description := wrong_names.describe_adapter_beside_weights(folder):
        return ModelSummary(refusal=f"it has {adapter_description}")
    if not (folder / "config.json").is_file():
        return ModelSummary(refusal="it has neither a config.json nor exactly one GGUF of a language model")
    if pooling or embedding_checkpoints.is_embedding_checkpoint(folder):
        return _summarize_embedding_checkpoint(folder, pooling)
    config = read_json(folder / "config.json")
    try:
        register.check_config(config)
    except ModelConfigError:
        if drafter_layouts.is_drafter(config):
            return _DRAFTER
        raise
    is_for_chat = False
    max_context_tokens = None
    with suppress(ModelConfigError):  # the load explains a damaged file
        max_context_tokens = families.from_hf(config).max_context
        is_reranker = (folder / sentence_modules.MODULES).is_file()
        is_for_chat = not is_reranker and bool(chat_template(folder, tokenizer_config(folder)))
    return ModelSummary(is_for_chat=is_for_chat, max_context_tokens=max_context_tokens)


def _summarize_embedding_checkpoint(folder: Path, pooling: str | None) -> ModelSummary:
    source = DirectorySource(folder.name, folder)
    try:
        model = register.choose_embedding_model(
            source, ModelEngineOptions(pooling=pooling), DEFAULT_EMBEDDING_CONTEXT_TOKENS
        )
    except ModelConfigError as error:
        return ModelSummary(refusal=without_path(str(error), folder))
    return ModelSummary(
        is_for_chat=False,
        is_embedding_model=True,
        is_cross_encoder=model.is_cross_encoder,
        max_context_tokens=model.trained_context,
    )


def _summarize_gguf(file: Path, pooling: str | None) -> ModelSummary:
    metadata = gguf_container.read_leading_metadata(file)
    architecture = metadata.get("general.architecture")
    if architecture in graph.DRAFTER_ARCHITECTURES:
        return _DRAFTER
    # Only Ollama's files lack the suffix. Its private GGUF variant shows in the tensor names, at the end of the header.
    needs_whole_header = file.suffix != ".gguf" or _may_name_pooling_later(file, metadata)
    container = gguf_container.GgufContainer(file) if needs_whole_header else None
    read_value: gguf_purpose.ReadValue = container.optional if container else metadata.get
    if purpose := gguf_purpose.describe_other_purpose(read_value, pooling):
        return ModelSummary(refusal=f"it is {purpose}")
    is_embedding_model = gguf_purpose.read_pooling(read_value, pooling) is not None
    if is_embedding_model:
        container = container or gguf_container.GgufContainer(file)
        if purpose := gguf_purpose.describe_false_embedding_model(container):
            return ModelSummary(refusal=f"it is {purpose}")
        if obstacle := register.describe_embedding_obstacle(GgufSource(file.name, file), pooling):
            return ModelSummary(refusal=without_path(obstacle, file))
    try:
        if container:
            ollama.check_layout("it", container)
        if architecture and not is_embedding_model:
            register.check_gguf_architecture(architecture)
    except ModelConfigError as error:
        return ModelSummary(refusal=str(error))
    context_tokens = metadata.get(f"{architecture}.context_length")
    return ModelSummary(
        is_for_chat=not is_embedding_model,
        is_embedding_model=is_embedding_model,
        max_context_tokens=context_tokens if isinstance(context_tokens, int) else None,
    )


def _may_name_pooling_later(file: Path, leading_metadata: dict[str, Any]) -> bool:
    """Return whether a file looks like an embedding model, although no pooling key precedes its vocabulary.

    A key that is added after the conversion, as by `llama-quantize --override-kv`, comes after the vocabulary.
    """
    if gguf_purpose.read_pooling(leading_metadata.get):
        return False
    architecture = str(leading_metadata.get("general.architecture", ""))
    return gguf_purpose.is_encoder(architecture) or "embed" in file.name.lower()
