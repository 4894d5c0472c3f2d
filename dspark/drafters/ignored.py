"""Warns about the config fields and tensors of a drafter's checkpoint that dspark ignores.

A drafter that is computed wrongly causes no error, only fewer accepted drafts. So each checkpoint reader passes every
field that it does not know, and every tensor that it does not use, to this module. They are not refused, because
training tools also store things that have no effect on inference.

An unused tensor inside a part of the network, such as a layer or a head, never gets here: the readers refuse it. Stored
RoPE frequencies, and the copies of the target's norm and LM head that the Speculators library saves, cause no warning.
"""

import logging
from collections.abc import Collection, Iterable, Mapping
from functools import cache
from pathlib import Path
from typing import Any

logger = logging.getLogger(__name__)

BOOKKEEPING_FIELDS = frozenset(
    """
    _attn_implementation _attn_implementation_autoset _commit_hash _name_or_path architectures attention_dropout
    auto_map bos_token_id dtype eos_token_id initializer_range model_type output_router_logits pad_token_id
    pretraining_tp router_aux_loss_coef router_jitter_noise tie_word_embeddings torch_dtype transformers_version
    unsloth_fixed use_cache
    """.split()  # noqa: SIM905
)
"""The fields that transformers writes for any model, and that do not concern a drafter's arithmetic."""
_MAX_NAMES = 12


def unknown_fields(fields: Mapping[str, Any], known: Collection[str], prefixes: tuple[str, ...] = ()) -> list[str]:
    """Return the names that are not `known` and have none of the `prefixes`. A field that is null counts as absent."""
    stated = (name for name, value in fields.items() if value is not None)
    return [name for name in stated if name not in known and not name.startswith(prefixes)]


def warn_of_fields(file: Path, names: Iterable[str]) -> None:
    _warn_once(file, "fields that dspark does not know", tuple(sorted(names)))


def warn_of_tensors(directory: Path, names: Iterable[str]) -> None:
    _warn_once(directory, "tensors that dspark does not use", tuple(sorted(names)))


@cache  # a process opens the same checkpoint several times while it starts
def _warn_once(path: Path, what: str, names: tuple[str, ...]) -> None:
    if not names:
        return
    listed = ", ".join(names[:_MAX_NAMES])
    if len(names) > _MAX_NAMES:
        listed += f" and {len(names) - _MAX_NAMES} more"
    logger.warning(
        "%s has %s: %s. Answers stay right, but if the drafter depends on them, fewer drafts are accepted: "
        "check the acceptance rate, and use another drafter if it is low",
        path,
        what,
        listed,
    )
