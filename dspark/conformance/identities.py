"""`dspark conformance facts`: what a verifier of a target says in HELLO, as a facts file."""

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


def for_checkpoint(source: TargetOutline, target: str, drafter: Path | None) -> str:
    """Return the facts file for `drafter`, or else for the drafter inside the target or the one that ships for it."""
    option = "--drafter run/checkpoint; or give --draft-identity"
    where = str(drafter or deepseek_v4.inside(target) or speculative.shipped_drafter(target, option))
    spec = kind_of(where).read(where, source.config)
    return _file(spec.compatibility(source, identity.tokenizer_hash(source.tokenizer())))


def for_foreign(source: TargetOutline, name: str, taps: str) -> str:
    """Return the facts file for a third-party drafter `name`, which drafts over the target's whole vocabulary.

    `taps` lists its layers, or is `none`.
    """
    config = source.config
    try:
        layers = () if taps == "none" else tuple(map(int, (taps or str((config.layers - 1) // 2)).split(",")))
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
    return _file(declared)


def _file(compatibility: Compatibility) -> str:
    return facts_to_json(Facts(compatibility, quiet_ms=QUIET_MS))
