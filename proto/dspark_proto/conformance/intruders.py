"""Checks that a drafter which encrypts with the shared secret answers no intruder (REQ-ENC-3 and -4 in SPEC.md).

An *intruder* sends a HELLO unencrypted, or with a CURVE or TLS key that is not derived from the secret. Ordinary
conformance cases cannot check this, since each of them runs on a link that the drafter has admitted.
"""

import socket
from contextlib import closing, suppress
from secrets import token_bytes
from typing import Final

from ..frame import encode_frame
from ..negotiation import hello_message
from ..transports import open_client
from ..transports.endpoint import ZEROMQ_TCP, parse_address
from ..transports.secret_keys import derive_key
from ..transports.tls_identity import TlsIdentity, authority_certificate
from .testees import RemoteDrafter

_WAIT_MS: Final = 1000


def find_admitted_intruder(drafter: RemoteDrafter) -> str | None:
    """Describe the intruder that the drafter has answered, or return None if it has answered none."""
    if not drafter.security.encrypts_with_secret(drafter.address):
        return None
    hello = bytes(encode_frame(hello_message(drafter.facts.parameters(epoch=1), serial=1)))
    with closing(open_client(drafter.address)) as unencrypted_client:
        if unencrypted_client.send([hello], _WAIT_MS) and unencrypted_client.poll(_WAIT_MS):
            return "REQ-ENC-4: it answers a HELLO in the clear"
    answers_foreign_key = (
        _answers_foreign_curve_key if parse_address(drafter.address).scheme == ZEROMQ_TCP else _answers_foreign_tls_key
    )
    if answers_foreign_key(drafter.address, drafter.facts.secret, hello):
        return "REQ-ENC-3: it answers a verifier whose key is not derived from the secret"
    return None


def _answers_foreign_curve_key(address: str, secret: bytes, hello: bytes) -> bool:
    import zmq
    from zmq.utils import z85

    with zmq.Context() as context, context.socket(zmq.DEALER) as dealer:
        dealer.linger = 0
        dealer.ipv6 = ":" in parse_address(address).host
        dealer.curve_serverkey = zmq.curve_public(z85.encode(derive_key(secret, "curve drafter")))
        dealer.curve_publickey, dealer.curve_secretkey = zmq.curve_keypair()
        dealer.connect(address)
        with suppress(zmq.Again):
            dealer.send(hello, zmq.NOBLOCK)
        return bool(dealer.poll(_WAIT_MS))


def _answers_foreign_tls_key(address: str, secret: bytes, hello: bytes) -> bool:
    endpoint = parse_address(address)
    identity = TlsIdentity.generate(authority_key=token_bytes(32))
    context = identity.create_context(authority_certificate(derive_key(secret, "tls link")), is_server=False)
    with (
        suppress(OSError),
        socket.create_connection((endpoint.host, endpoint.port), _WAIT_MS / 1000) as connection,
        context.wrap_socket(connection) as encrypted,
    ):
        encrypted.sendall(hello)
        return bool(encrypted.recv(1))
    return False
