"""Refuses a drafter whose checkpoint has a config field or a tensor that dspark does not know.

A drafter that is computed wrongly causes no error, only fewer accepted drafts. So each checkpoint reader lists what it
obeys and what it knows to be harmless, and passes everything else to this module.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import Any

from dspark.models.config import ModelConfigError

BOOKKEEPING_FIELDS = frozenset(
    """
    architectures attention_dropout auto_map bos_token_id chunk_size_feed_forward dtype eos_token_id
    has_no_defaults_at_init id2label initializer_range is_encoder_decoder label2id model_name model_type
    output_attentions output_hidden_states output_router_logits pad_token_id pretraining_tp problem_type return_dict
    router_aux_loss_coef router_jitter_noise tie_word_embeddings torch_dtype transformers_version unsloth_fixed
    unsloth_fixed_mtp unsloth_version use_cache
    """.split()  # noqa: SIM905
)
"""The fields that transformers and exporters write for any model, and that do not concern its arithmetic."""
_PRIVATE_PREFIX = "_"
"""The prefix of a program's notes on a checkpoint, such as `_name_or_path` or an exporter's version."""
_MAX_NAMES = 12


def unknown_fields(fields: Mapping[str, Any], known: Collection[str], prefixes: tuple[str, ...] = ()) -> list[str]:
    """Return the names that are not `known` and have none of the `prefixes`. A field that is null counts as absent."""
    stated = (name for name, value in fields.items() if value is not None)
    return [name for name in stated if name not in known and not name.startswith((_PRIVATE_PREFIX, *prefixes))]


def refuse_fields(names: Iterable[str]) -> None:
    """Raise ModelConfigError if there is any unknown field of a config.json in `names`."""
    remedy = "use another drafter, or delete from its config.json what does not affect inference"
    _refuse("fields", names, remedy)


def refuse_keys(names: Iterable[str]) -> None:
    """Raise ModelConfigError if there is any unknown key of a GGUF's metadata in `names`."""
    _refuse("keys", names, "use another drafter, or the checkpoint from which this one was converted")


def refuse_tensors(names: Iterable[str]) -> None:
    """Raise ModelConfigError if there is any unknown tensor in `names`."""
    _refuse("tensors", names, "use another drafter")


def _refuse(what: str, names: Iterable[str], remedy: str) -> None:
    if not (sorted_names := sorted(names)):
        return
    listed = ", ".join(sorted_names[:_MAX_NAMES])
    if len(sorted_names) > _MAX_NAMES:
        listed += f" and {len(sorted_names) - _MAX_NAMES} more"
    raise ModelConfigError(
        f"the drafter has {what} that dspark does not know, and that may change its arithmetic ({listed}): {remedy}"
    )
