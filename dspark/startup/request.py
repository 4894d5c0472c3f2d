"""Describes what a user asks of the memory planner: each size is either given, or left to dspark."""

from enum import Enum
from typing import Final

from msgspec import Struct


class Auto(Enum):
    """The type of `AUTO`. It is not a number, so mypy refuses a requested size where a resolved one is needed."""

    AUTO = "auto"


AUTO: Final = Auto.AUTO
"""The value of a setting that the user leaves to dspark."""


def given_or[Value, Default](requested: Value | Auto, default: Default) -> Value | Default:
    """Return the user's value, or `default` if the setting was left to dspark."""
    return default if isinstance(requested, Auto) else requested


class MemoryRequest(Struct, frozen=True, kw_only=True):
    """The sizes that the user has requested, under the names of their options."""

    slots: int | Auto = AUTO
    max_context: int | Auto = AUTO
    kv_cache_tokens: int | Auto = AUTO
    prefix_cache_gib: float | Auto = AUTO
    enable_prefix_caching: bool = True
    allows_int8_kv_cache: bool = False
    """Whether the planner may quantise the KV cache when memory is tight."""
    allows_host_layers: bool = True
    """Whether the planner may leave parts of the target on the host when VRAM is short (`--fit`)."""
    allows_host_experts: bool = False
    """Whether the planner may leave only MoE experts on the host (`--n-cpu-moe`), instead of whole layers."""
    padding_slots: int = 0
    """The slots that take memory but serve no request. A worker on a GPU has one, to pad its batches."""
