"""Implements `dspark conformance facts`, which prints a *facts file* for a target and a drafter.

That JSON file holds the identities (vocabulary, tokenizer, hidden-state layers) that both peers must present in the
handshake. The conformance harness and third-party drafters read it instead of loading the models.
"""

from pathlib import Path

import numpy as np

from dspark.drafters.deepseek_v4 import kind as deepseek_v4
from dspark.drafters.register import kind_of
from dspark.drafters.third_party import ThirdPartySpec
from dspark.errors import UserError
from dspark.startup import speculative
from dspark.targets import identity
from dspark.targets.outline import TargetOutline
from dspark_proto import FINAL_NORM, Compatibility, Dtype, LocalProtocolError
from dspark_proto.conformance import Facts, facts_to_json

QUIET_MS = 20
"""The silence after which the harness assumes that the drafter has nothing more to send."""


def for_checkpoint(source: TargetOutline, target: str, drafter: Path | None) -> str:
    """Return the facts file for `drafter`, or else for the drafter inside the target or the one that ships for it."""
    remedy = "--drafter run/checkpoint; or give --draft-identity"
    location = str(drafter or deepseek_v4.inside(target) or speculative.shipped_drafter(target, remedy))
    spec = kind_of(location).read(location, source.config)
    return _format_facts(spec.compatibility(source, identity.tokenizer_hash(source.tokenizer())))


def for_third_party(source: TargetOutline, name: str, taps: str) -> str:
    """Return the facts file for a third-party drafter `name`, which drafts over the target's whole vocabulary.

    `taps` lists the target's layers whose hidden states it reads, or is `none`. It defaults to the middle layer.
    """
    config = source.config
    taps_or_default = taps or str((config.layers - 1) // 2)
    try:
        layers = () if taps == "none" else tuple(map(int, taps_or_default.split(",")))
    except ValueError:
        remedy = f"give zero-based layer numbers, for example 2,14,26, or none; {FINAL_NORM} is the final norm"
        raise UserError(f"--taps {taps!r}: {remedy}") from None
    try:
        declared = Compatibility(
            vocab_size=config.vocab_size,
            token_map_hash=identity.token_map_hash(np.arange(config.vocab_size)),
            draft_identity=name,
            target_identity=source.identity(),
            tokenizer_hash=identity.tokenizer_hash(source.tokenizer()),
            tap_layers=layers,
            tap_dtype=Dtype.BF16,
            tap_width=config.hidden_size if layers else 0,
        )
    except LocalProtocolError as error:
        option = "--draft-identity" if error.where.endswith("draft_identity") else "--taps"
        raise UserError(f"{option}: {error.remedy}") from None
    if layers:
        ThirdPartySpec(Path("--taps"), declared).check_target(config)
    return _format_facts(declared)


def _format_facts(compatibility: Compatibility) -> str:
    return facts_to_json(Facts(compatibility, quiet_ms=QUIET_MS))
