"""Pairings that follow from a secret which all machines have: those of a verifier and its lenders in a cluster."""

from __future__ import annotations

import hmac
from datetime import date
from functools import cached_property
from pathlib import Path

import zmq
from zmq.utils import z85

from dspark.errors import UserError
from dspark.pairing.store import Pairing, Role, Store
from dspark_proto.transports import TransportError
from dspark_proto.transports.security import read_secret

VERIFIER = "verifier"


def lender_name(number: int) -> str:
    return f"lender-{number}"


class SecretStore(Store):
    """Of the machine that is called `name`. It keeps nothing. Raises UserError."""

    def __init__(self, file: Path, name: str, others: Role, names: list[str]) -> None:
        super().__init__(file.parent)
        try:
            self._secret = read_secret(file)
            self._name = name
        except TransportError as error:
            raise UserError(f"--secret-file {error}") from None
        self._others = [
            Pairing(role=others, name=one, key=self._keys(one)[0].hex(), since=date.today()) for one in names
        ]

    @cached_property
    def keys(self) -> tuple[bytes, bytes]:
        return self._keys(self._name)

    def pairings(self, role: Role | None = None) -> list[Pairing]:
        return [one for one in self._others if role in (None, one.role)]

    def has(self, pairing: Pairing) -> bool:
        return True

    def update(self, pairing: Pairing) -> None:
        pass

    def revoke(self, pairing: Pairing) -> None:
        pass

    def _keys(self, name: str) -> tuple[bytes, bytes]:
        secret = hmac.digest(self._secret, f"dspark join key of {name}".encode(), "sha256")
        return z85.decode(zmq.curve_public(z85.encode(secret))), secret
