"""Warns 30 days before the TLS certificates between a server and its draft workers expire.

An established connection keeps working, so an expired certificate would only be noticed at the next reconnect.
"""

import base64
import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from dspark.process.health.alarms import Alarms
    from dspark_proto.transports import TlsFiles

ALARM = "certificate_ending"
WARNING_PERIOD = timedelta(days=30)
CHECK_INTERVAL_S = 60.0

_PEM = re.compile(rb"-----BEGIN CERTIFICATE-----(.*?)-----END", re.S)
# Two tags of ASN.1, in whose DER encoding a certificate is stored.
_SEQUENCE = 0x30
_UTC_TIME = 0x17


def not_after(der: bytes) -> datetime:
    """Return when a certificate expires. The ssl module tells that only for peers and authorities."""
    _, certificate = _elements(der)[0]
    _, signed_fields = _elements(certificate)[0]
    _algorithm, _issuer, validity, *_ = (body for tag, body in _elements(signed_fields) if tag == _SEQUENCE)
    tag, text = _elements(validity)[1]  # validity is (notBefore, notAfter)
    century = ""
    if tag == _UTC_TIME:  # it has a two-digit year, which RFC 5280 puts between 1950 and 2049
        century = "19" if text >= b"50" else "20"
    return datetime.strptime(century + text.decode(), "%Y%m%d%H%M%S%z")


def _elements(der: bytes) -> list[tuple[int, bytes]]:
    """Return the tag and the body of each of several consecutive DER elements."""
    elements = []
    while der:
        tag, size = der[:2]
        start = 2
        if size & 0x80:  # the long form: the low bits count the bytes of the length
            start += size & 0x7F
            size = int.from_bytes(der[2:start])
        elements.append((tag, der[start : start + size]))
        der = der[start + size :]
    return elements


def earliest_expiry(files: TlsFiles) -> tuple[datetime, Path] | None:
    """Return the earliest expiry among this side's certificates and authorities, and the file that has it."""
    expiries: list[tuple[datetime, Path]] = []
    for path in (files.certificate, files.ca):
        with suppress(OSError, ValueError, IndexError):  # the transport reports files that cannot be used
            expiries += [(not_after(base64.b64decode(body)), path) for body in _PEM.findall(path.read_bytes())]
    return min(expiries, default=None)


def warning(end: datetime, whose: object) -> str | None:
    """Return a warning for the operator if a certificate expires soon or has expired, and otherwise None.

    `end` is the time of its expiry, and `whose` names its owner or its file.
    """
    time_left = end - datetime.now(UTC)
    if time_left > WARNING_PERIOD:
        return None
    verb = "ends" if time_left > timedelta() else "ended"
    return f"the certificate of {whose} {verb} on {end:%Y-%m-%d %H:%M} UTC: replace its file; no restart is needed"


@contextmanager
def watch_expiry(files: TlsFiles | None, alarms: Alarms) -> Iterator[None]:
    """Keep the alarm, and a Prometheus gauge of the earliest expiry, up to date during the block."""
    if files is None:
        yield
        return
    from prometheus_client import Gauge

    gauge = Gauge("dspark:certificate_end_timestamp_seconds", "First end of a certificate", registry=alarms.registry)
    stop = threading.Event()

    def check() -> None:
        if expiry := earliest_expiry(files):
            expires_at, path = expiry
            gauge.set(expires_at.timestamp())
            alarms.set(ALARM, warning(expires_at, path))

    def check_periodically() -> None:
        while not stop.wait(CHECK_INTERVAL_S):
            check()

    check()
    threading.Thread(target=check_periodically, name="dspark-certificates", daemon=True).start()
    try:
        yield
    finally:
        stop.set()
