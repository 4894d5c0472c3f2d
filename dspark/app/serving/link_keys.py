"""Reads the keys that protect the link between a verifier and its workers.

A link can use a shared secret, ZeroMQ's CURVE encryption, or TLS. The secret also protects the ranks of a split model.
The files are read at start-up, so that an error can name the option at fault.
"""

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from dspark.errors import UserError
from dspark.startup.settings import LinkOptions

if TYPE_CHECKING:
    from dspark.app.serving.placement import RankPlacement
    from dspark_proto.transports import Security, TlsFiles


def check_key_sets(link: LinkOptions) -> None:
    """Raise UserError for an incomplete set of CURVE or TLS files."""
    curve_files = (link.curve_secret_key, link.curve_clients or link.curve_server_key)
    tls_files = (link.tls_ca, link.tls_certificate, link.tls_key)
    if any(curve_files) and not all(curve_files):
        raise UserError("--curve-*: give both the secret key and the file of public keys")
    if any(tls_files) and not all(tls_files):
        raise UserError("--tls-*: give all of --tls-ca, --tls-certificate and --tls-key")


def check_ranks_have_secret(place: RankPlacement, link: LinkOptions) -> None:
    """Raise UserError if the ranks' rendezvous is not on loopback and has no secret, so that anybody could join."""
    inherits_secret = place.owns_group or place.options.local_rank > 0
    if place.size > 1 and not (inherits_secret or link.secret_file or place.meets_on_loopback):
        raise UserError(
            f"ranks that meet at {place.address} need a secret, or anybody could join them and read all prompts: make "
            "one with `(umask 077; openssl rand -base64 32 > link.secret)`, and give it to all nodes as --secret-file"
        )


def link_security(link: LinkOptions) -> Security:
    """Return the link's protection: a shared secret, CURVE (secret key, peers' public keys), and TLS files.

    Raises UserError for a set that is incomplete, and for a file that cannot be used.
    """
    from dspark_proto.transports import CurveFiles, Security, TlsFiles
    from dspark_proto.transports.security import read_secret

    check_key_sets(link)
    if link.secret_file:
        _check_readable("--secret-file", read_secret, link.secret_file)
    curve = None
    if link.curve_secret_key and (peer_keys_file := link.curve_clients or link.curve_server_key):
        from dspark_proto.transports.curve import read_public_keys, read_secret_key

        _check_readable("--curve-secret-key", read_secret_key, link.curve_secret_key)
        peer_option = "--curve-clients" if link.curve_clients else "--curve-server-key"
        _check_readable(peer_option, read_public_keys, peer_keys_file)
        if not link.curve_clients and (count := len(read_public_keys(peer_keys_file))) > 1:
            raise UserError(f"{peer_option} {peer_keys_file}: holds {count} keys: give the worker's public key alone")
        curve = CurveFiles(link.curve_secret_key, peer_keys_file)
    tls = None
    if link.tls_ca and link.tls_certificate and link.tls_key:
        tls = TlsFiles(link.tls_ca, link.tls_certificate, link.tls_key)
        _check_tls(tls)
    return Security(psk_file=link.secret_file, curve=curve, tls=tls, private_network=link.private_network)


def _check_tls(files: TlsFiles) -> None:
    from dspark_proto.transports.base import TlsFileError
    from dspark_proto.transports.tls import check_files

    try:
        check_files(files)
    except TlsFileError as error:
        raise UserError(f"--tls-{error.field} {error}") from None


def _check_readable(option: str, read: Callable[[Path], object], path: Path) -> None:
    from dspark_proto.transports import TransportError

    try:
        read(path)
    except TransportError as error:
        raise UserError(f"{option} {error}") from None
