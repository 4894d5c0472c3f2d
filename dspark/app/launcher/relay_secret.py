"""The secret by which a verifier knows the router's relay. Without it, streams cannot move between replicas.

It reaches processes only through their environment. No command, manifest, unit or record holds its value.
"""

from __future__ import annotations

import secrets

from dspark_spark.requests import relay_protocol

VARIABLE = relay_protocol.SECRET_VARIABLE


def generate() -> str:
    """Return a new secret."""
    return secrets.token_hex(32)
