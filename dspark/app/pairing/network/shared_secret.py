"""Derives pairings from a shared secret, so that a verifier and its lenders in a cluster need no code.

A lender connects as a paired machine, but the launcher starts it, so nobody could type a pairing code.

Each machine's key pair is a function of the secret and the machine's name. So every machine can compute the others'
public keys, and anyone who has the secret can act as any of them.
"""

import hmac
from datetime import date
from functools import cached_property
from pathlib import Path

import zmq
from zmq.utils import z85

from dspark import __version__
from dspark.app.pairing.network.store import Pairing, PairingStore, Role
from dspark.errors import UserError
from dspark_proto.join.messages import MEMORY
from dspark_proto.transports import TransportError
from dspark_proto.transports.security import read_secret

VERIFIER = "verifier"


def lender_name(number: int) -> str:
    return f"lender-{number}"


class SecretStore(PairingStore):
    """A read-only store for the machine `name`, which is paired with each of `peer_names`.

    Raises UserError if the secret cannot be read from `file`.
    """

    def __init__(self, file: Path, name: str, peer_role: Role, peer_names: list[str]) -> None:
        super().__init__(file.parent)
        try:
            self._secret = read_secret(file)
        except TransportError as error:
            raise UserError(f"--secret-file {error}") from None
        self._name = name
        self._pairings: list[Pairing] = []
        for peer_name in peer_names:
            public_key, _ = self._derive_keys(peer_name)
            self._pairings.append(
                Pairing(
                    role=peer_role,
                    name=peer_name,
                    key=public_key.hex(),
                    since=date.today(),
                    allowed=(MEMORY,),
                    release=__version__,
                )
            )

    @cached_property
    def keys(self) -> tuple[bytes, bytes]:
        return self._derive_keys(self._name)

    def pairings(self, role: Role | None = None) -> list[Pairing]:
        return [pairing for pairing in self._pairings if role is None or pairing.role == role]

    # Derived pairings are not stored, so they can be neither changed nor revoked.

    def has(self, pairing: Pairing) -> bool:
        return True

    def update(self, pairing: Pairing) -> None:
        pass

    def revoke(self, pairing: Pairing) -> None:
        pass

    def take_message(self, name: str, max_age_s: float) -> bytes | None:
        return None

    def _derive_keys(self, name: str) -> tuple[bytes, bytes]:
        secret_key = hmac.digest(self._secret, f"dspark join key of {name}".encode(), "sha256")
        public_key = z85.decode(zmq.curve_public(z85.encode(secret_key)))
        return public_key, secret_key
