"""Connections and replies with dense rows."""

from array import array
from typing import Any

from wire_pairs import Pair, compatibility, connect, parameters

from dspark_proto import (
    CONFIDENCE_MAX,
    HelloParameters,
    SupportPolicy,
)

LARGE = 100_000
"""A vocabulary of which two dense rows fit one ROW, and three do not."""


def offers(epoch: int, vocab_size: int = 1000, **changes: Any) -> HelloParameters:
    fields = {"dense_rows": True} | changes
    return parameters(epoch, compatibility(vocab_size=vocab_size), **fields)


def dense_pair(vocab_size: int = 1000) -> Pair:
    """Connected, with slot 0 open for dense rows in the ratio lane."""
    pair = connect(offers(100, vocab_size), offers(200, vocab_size))
    pair.open(0, support=SupportPolicy.DENSE)
    return pair


def dense_arrays(depth: int = 5, vocab_size: int = 1000, token: int = 7) -> dict[str, Any]:
    """Arguments of ``DrafterConnection.reply``: rows with three quarters of the mass on one token."""
    q = array("f", bytes(4 * depth * vocab_size))
    for row in range(depth):
        q[row * vocab_size + token] = 0.75
        q[row * vocab_size + vocab_size - 1] = 0.25
    return {
        "tokens": [token] * depth,
        "entries": [vocab_size] * depth,
        "ids": b"",
        "q": memoryview(q).cast("B"),
        "confidences": [CONFIDENCE_MAX - row for row in range(depth)],
    }
