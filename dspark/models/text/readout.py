"""Reads from a language model's files how to get scores from it, for reranking and multiple-choice decisions.

A reranker such as Qwen3-Reranker is a language model whose score is the probability of a token such as "yes" against
"no". A `Readout` names those tokens, or says why a model's scores cannot be read in this way.
"""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from msgspec import Struct

from dspark.models.config import ModelConfigError, fields_of, read_json

LOGIT_SCORE_FILE = "1_LogitScore/config.json"
"""The file in which sentence-transformers names the tokens of a reranker's answer."""
SETTINGS_FILE = "config_sentence_transformers.json"
TRANSFORMER_FILE = "sentence_bert_config.json"
RERANKER_FILES = (LOGIT_SCORE_FILE, SETTINGS_FILE, TRANSFORMER_FILE)
SIGMOID = "Sigmoid"
IDENTITY = "Identity"
"""The activations that turn a reranker's logit into its score, by the names of torch's modules."""
_CONTENT_FORMATS = ("auto", "flat", "structured")


class Readout(Struct, frozen=True, kw_only=True):
    """How a model gives scores. The defaults describe a chat model, which answers in words."""

    relevance_token_ids: tuple[int, int] | None = None
    """A reranker's tokens for a relevant and for an irrelevant document."""
    default_instruction: str = ""
    """A reranker's instruction for a request that gives none."""
    template_variables: Mapping[str, Any] = {}
    """What a reranker's chat template gets besides the messages, such as `add_generation_prompt`."""
    content_format: str = "auto"
    """Whether that template takes a message's content as a string (`flat`) or as a list of parts (`structured`).

    With `auto`, the files do not say."""
    refusal: str | None = None
    """If dspark cannot get scores from the model, a description of it for the error message."""


CHAT_READOUT = Readout()
DECISION_HEAD = Readout(refusal="a decision model with a head or a prompt of its own, which dspark does not compute")


def read_gguf_readout(read_value: Callable[[str, Any], Any]) -> Readout:
    """Return the readout of a GGUF. `read_value` takes a key of its metadata and a default."""
    is_decision_model = read_value(f"{read_value('general.architecture', '')}.decision.type", "")
    return DECISION_HEAD if is_decision_model else CHAT_READOUT


def read_readout(folder: Path, vocab_size: int) -> Readout:
    """Return the readout of a checkpoint. Raises ModelConfigError for a damaged file."""
    file = folder / LOGIT_SCORE_FILE
    if not file.is_file():
        return CHAT_READOUT
    module = read_json(file)
    true_id = module.get("true_token_id")
    false_id = module.get("false_token_id")
    if false_id is None:
        return Readout(refusal="a reranker whose score is one raw logit, which dspark does not read")
    if not (isinstance(true_id, int) and isinstance(false_id, int) and true_id != false_id):
        raise ModelConfigError(f"{file}: true_token_id and false_token_id must be two different token ids")
    if not (0 <= true_id < vocab_size and 0 <= false_id < vocab_size):
        raise ModelConfigError(f"{file} names a token outside the vocabulary of {vocab_size}")
    settings, transformer = (
        read_json(folder / name) if (folder / name).is_file() else {} for name in (SETTINGS_FILE, TRANSFORMER_FILE)
    )
    with fields_of(str(folder / TRANSFORMER_FILE)):
        modalities = dict(transformer.get("modality_config", {"message": {}}))
        if "message" not in modalities:
            return Readout(refusal="a reranker that reads its pairs without a chat template, which dspark needs")
        template_variables = dict(dict(transformer.get("processing_kwargs") or {}).get("chat_template") or {})
        content_format = dict(modalities["message"]).get("format", "auto")
    if content_format not in _CONTENT_FORMATS:
        raise ModelConfigError(f"{folder / TRANSFORMER_FILE}: the format of a message must be flat, structured or auto")
    prompts = settings.get("prompts")
    instruction = prompts.get(str(settings.get("default_prompt_name"))) if isinstance(prompts, dict) else None
    return Readout(
        relevance_token_ids=(true_id, false_id),
        default_instruction=str(instruction or ""),
        template_variables=template_variables,
        content_format=content_format,
    )
