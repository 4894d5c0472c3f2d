"""The optional features of a router, and their form on its command line."""

import argparse
import re
from dataclasses import dataclass, fields

from dspark.errors import UserError

_RELATIVE_SOCKET_PATH = re.compile(r"\w[\w./-]{0,89}", re.ASCII)


@dataclass(frozen=True)
class RouterSettings:
    """What a router does besides routing. Each field is an option of `python -m dspark.app.router.program`."""

    has_relay: bool = True
    """Whether streams pass the relay, which moves them to another replica when theirs is lost."""
    relay_socket: str | None = None
    """The Unix socket of a relay that runs already, relative to the router's folder. By default it starts its own."""
    tls_certificate: str | None = None
    """A PEM file with the endpoint's certificate, followed by any intermediate ones."""
    tls_key: str | None = None
    """A PEM file with that certificate's private key, without a passphrase."""
    metrics_port: int | None = None
    """The port of HAProxy's own Prometheus metrics, on the endpoint's interface."""
    access_log: bool = False
    """Whether each request gets a line on standard output."""
    take_over: bool = False
    """Whether to get the listening sockets from the router that runs in the same folder. See `takeover.py`."""

    def __post_init__(self) -> None:
        if (self.tls_certificate is None) != (self.tls_key is None):
            raise UserError("the router needs both a certificate and its key for TLS")
        if self.metrics_port is not None and not 0 < self.metrics_port < 65536:
            raise UserError(f"the router's metrics port must be between 1 and 65535, and not {self.metrics_port}")
        if self.relay_socket is not None and not _RELATIVE_SOCKET_PATH.fullmatch(self.relay_socket):
            raise UserError(f"the relay's socket needs a short, plain, relative path, and not {self.relay_socket!r}")

    def to_arguments(self) -> list[str]:
        """Return the options for the fields that are set."""
        arguments = [] if self.has_relay else ["--no-relay"]
        for field in fields(self):
            option = "--" + field.name.replace("_", "-")
            value = getattr(self, field.name)
            if value != field.default and field.name != "has_relay":
                arguments.append(option if value is True else f"{option}={value}")
        return arguments

    @staticmethod
    def add_options(parser: argparse.ArgumentParser) -> None:
        """Add an option for each field to `parser`."""
        parser.add_argument("--no-relay", dest="has_relay", action="store_false")
        parser.add_argument("--relay-socket", metavar="PATH")
        parser.add_argument("--tls-certificate", metavar="FILE")
        parser.add_argument("--tls-key", metavar="FILE")
        parser.add_argument("--metrics-port", type=int, metavar="PORT")
        parser.add_argument("--access-log", action="store_true")
        parser.add_argument("--take-over", action="store_true")

    @classmethod
    def from_options(cls, given: argparse.Namespace) -> RouterSettings:
        """Return the settings that a parser with `add_options` has read. Raises UserError."""
        return cls(**{field.name: getattr(given, field.name) for field in fields(cls)})


DEFAULT_SETTINGS = RouterSettings()
