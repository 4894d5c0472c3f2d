"""Warns 30 days before the TLS certificates between a server and its draft workers expire.

An established connection keeps working, so an expired certificate would only be noticed at the next reconnect.
"""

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


def not_after(der: bytes) -> datetime:
    """Return when a certificate expires. The ssl module tells that only for peers and authorities."""
    from cryptography import x509

    return x509.load_der_x509_certificate(der).not_valid_after_utc


def earliest_expiry(files: TlsFiles) -> tuple[datetime, Path] | None:
    """Return the earliest expiry among this side's certificates and authorities, and the file that has it."""
    from cryptography import x509

    expiries: list[tuple[datetime, Path]] = []
    for path in (files.certificate, files.ca):
        with suppress(OSError, ValueError):  # the transport reports files that cannot be used
            certificates = x509.load_pem_x509_certificates(path.read_bytes())
            expiries += [(certificate.not_valid_after_utc, path) for certificate in certificates]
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
