"""The options of the log, and of a worker's port for health and metrics."""

from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Annotated, ClassVar

from typer import Option

from dspark.process.output import logs


class LogLevel(StrEnum):
    DEBUG = "debug"
    INFO = "info"
    WARNING = "warning"
    ERROR = "error"


class LogFormat(StrEnum):
    TEXT = "text"
    JSON = "json"


@dataclass(frozen=True, slots=True)
class LogOptions:
    """The level and the format of the log."""

    TITLE: ClassVar[str] = "Logs and monitoring"

    log_level: Annotated[
        LogLevel,
        Option(case_sensitive=False, help="The lowest level that is logged; 'debug' adds a line for every round."),
    ] = LogLevel.INFO
    log_format: Annotated[
        LogFormat, Option(case_sensitive=False, help="'json' makes every line of output one JSON object.")
    ] = LogFormat.TEXT
    access_log: Annotated[bool, Option(help="Log a line for every HTTP request, at any --log-level.")] = False

    def start(self, role: str) -> None:
        """Set up this process's log."""
        logs.configure(self.log_level, self.log_format, role, self.access_log)


@dataclass(frozen=True, slots=True)
class WorkerHttp:
    """The HTTP port on which a worker reports its health and metrics."""

    TITLE: ClassVar[str] = LogOptions.TITLE

    http_port: Annotated[
        int | None, Option(min=0, max=65535, help="Serve /health, /ready, /metrics and /version on this port.")
    ] = None
    http_host: Annotated[
        str, Option(help="The interface for --http-port. Beyond loopback, /metrics and /version need an API key.")
    ] = "127.0.0.1"
    api_key_file: Annotated[
        Path | None, Option(help="A file with the API keys for /metrics and /version, as for `dspark serve`.")
    ] = None
    no_api_key: Annotated[
        bool, Option("--no-api-key", help="Serve /metrics and /version without an API key, even beyond loopback.")
    ] = False
    public_metrics: Annotated[bool, Option(help="Serve /metrics without an API key.")] = False
