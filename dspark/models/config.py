"""What a dense decoder is made of, whatever file it came from.

`DecoderConfig` describes a Llama block and every departure from it that the networks compute; `families` fills it.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

from dspark.errors import UserError

Number = TypeVar("Number", int, float)

_LARGEST_SIZE = 1 << 24
_LARGEST = {
    "num_hidden_layers": 1 << 12,
    "head_dim": 1 << 14,
    "n_routed_experts": 1 << 14,
    "hc_sinkhorn_iters": 1 << 10,
    "max_position_embeddings": 1 << 62,
}
"""Far above any model's. Tables and loops of these sizes come before the comparison with the tensors."""


class ModelConfigError(UserError):
    """A model directory or file describes something that cannot be served; the text names the field and the remedy."""


@dataclass(frozen=True, slots=True)
class RopeScaling:
    """What each rotary frequency is divided by, and a factor of every cos and sin."""

    divisors: tuple[float, ...]
    amplitude: float


@dataclass(frozen=True, slots=True)
class TargetSizes:
    """What a drafter must fit, in a target of any family."""

    hidden_size: int
    vocab_size: int
    layers: int
    tied_embeddings: bool
    gemma: bool = False
    """The files say that it is a Gemma, whose embedding module multiplies by the root of `hidden_size`."""

    def __post_init__(self) -> None:
        check_sizes(hidden_size=self.hidden_size, vocab_size=self.vocab_size, num_hidden_layers=self.layers)


@dataclass(frozen=True, slots=True)
class DecoderConfig:
    """Sizes of a dense decoder. `max_context` is in tokens; `rope_theta` is the rotary base. Defaults are Llama's."""

    vocab_size: int
    hidden_size: int
    layers: int
    heads: int
    kv_heads: int
    head_dim: int
    intermediate_size: int
    rms_eps: float
    max_context: int
    tied_embeddings: bool
    bos_id: int | None = None
    eos_ids: tuple[int, ...] = ()
    rope_theta: float = 10000.0
    rope_scaling: RopeScaling | None = None
    unrotated_layers: tuple[int, ...] = ()
    qk_norm: bool = False
    qkv_bias: bool = False
    windows: tuple[int, ...] = ()
    """For each layer the positions that a query sees, its own included, or 0 for all. Empty where all are 0."""
    window_rope_theta: float | None = None
    """Where set, layers with a window have this base and no scaling."""
    query_scale: float = 1.0
    """Besides the usual head_dim ** -0.5."""
    embedding_scale: float = 1.0
    output_norms: bool = False
    """Whether the outputs of attention and MLP are normed before they are added."""
    gelu: bool = False
    """The gate's activation is GELU in its tanh form, not SiLU."""

    def window(self, layer: int) -> int:
        return self.windows[layer] if self.windows else 0

    def __post_init__(self) -> None:
        check_sizes(
            vocab_size=self.vocab_size,
            hidden_size=self.hidden_size,
            num_hidden_layers=self.layers,
            num_attention_heads=self.heads,
            num_key_value_heads=self.kv_heads,
            head_dim=self.head_dim,
            intermediate_size=self.intermediate_size,
            max_position_embeddings=self.max_context,
        )
        if self.heads % self.kv_heads:
            raise ModelConfigError(
                f"num_attention_heads {self.heads} is not a multiple of num_key_value_heads {self.kv_heads}"
            )
        if self.head_dim % 2:
            raise ModelConfigError(f"head_dim {self.head_dim} is odd: rotary embedding needs pairs")


def check_sizes(**sizes: int) -> None:
    """By their fields in config.json. Compiled code takes them as they are, and has no case for a size of 0."""
    for field, size in sizes.items():
        largest = _LARGEST.get(field, _LARGEST_SIZE)
        if not 1 <= size <= largest:
            raise ModelConfigError(f"{field} {size} must be positive and at most {largest}: fetch the model again")


@contextmanager
def naming(path: Path) -> Iterator[None]:
    """A refusal says which model it is about: a server has up to three."""
    try:
        yield
    except ModelConfigError as error:
        if str(path) in str(error):
            raise
        raise ModelConfigError(f"{error} (in {path})") from None


@contextmanager
def fields_of(what: str) -> Iterator[None]:
    """Around code that does nothing but read fields, any of which may hold anything."""
    try:
        yield
    except ModelConfigError:
        raise
    except KeyError as missing:
        raise ModelConfigError(f"{what} lacks the field {missing}: is this a complete model?") from None
    except (TypeError, AttributeError, ValueError, ArithmeticError, IndexError) as error:
        raise ModelConfigError(f"{what} has a field of the wrong type or size ({error}): fetch it again") from None


def read_json(file: Path) -> dict[str, Any]:
    """The object in a model's JSON file. Raises ModelConfigError that names the file."""
    try:
        raw = json.loads(file.read_text("utf-8-sig"))
    except (OSError, ValueError, RecursionError) as error:
        raise ModelConfigError(f"{file} cannot be read as JSON ({error}): fetch the file again") from None
    if not isinstance(raw, dict):
        raise ModelConfigError(f"{file} holds no JSON object: fetch the file again")
    return raw


def integer(raw: Mapping[str, Any], field: str) -> int:
    """An integer field. KeyError when it is missing, ModelConfigError that names it when it is something else."""
    value = raw[field]
    if isinstance(value, bool) or not isinstance(value, int):
        raise ModelConfigError(f"{field} must be an integer, it is {value!r}")
    return value


def positive(raw: Mapping[str, Any], field: str, default: float | None = None) -> float:
    """A positive number; `default` where the field is missing or null. Errors as in `integer`."""
    value = default if default is not None and raw.get(field) is None else raw[field]
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 < value <= sys.float_info.max:
        raise ModelConfigError(f"{field} must be a positive number, it is {value!r}")
    return float(value)


def number(kind: Callable[[Any], Number], field: str, value: Any) -> Number:
    """Of a field that some files have as a float or as text. Raises ModelConfigError that names it."""
    try:
        return kind(value)
    except (TypeError, ValueError, OverflowError):
        raise ModelConfigError(f"{field} must be a number, it is {value!r}") from None


def _ids(value: Any) -> tuple[int, ...]:
    if value is None:
        return ()
    return tuple(number(int, "eos_token_id", one) for one in (value if isinstance(value, list | tuple) else [value]))


def merged_ids(known: tuple[int, ...], value: Any) -> tuple[int, ...]:
    """`known` and then the ids of a JSON field (a number, a list, or nothing) that are not among them."""
    return tuple(dict.fromkeys((*known, *_ids(value))))
