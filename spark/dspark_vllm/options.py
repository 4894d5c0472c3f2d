"""Parses and validates `speculator_options`, the plugin's part of vLLM's `--speculative-config`.

They say which of dspark's draft workers to use, and how to protect the link to them. Most have the same name as an
option of dspark's own server.
"""

import difflib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, Field, ValidationError

from dspark.errors import UserError
from dspark.process.files.user_folders import expand_home
from dspark.startup.capacity import WORKER_SLOTS
from dspark.targets.checkpoint_line import check_name
from dspark_proto.limits import DEADLINE_MS_MAX, POSITION_MAX
from dspark_proto.transports import CurveFiles, Security, TlsFiles, TransportError
from dspark_proto.transports.base import UnencryptedLinkError
from dspark_proto.transports.curve import read_public_keys, read_secret_key
from dspark_proto.transports.endpoint import completed
from dspark_proto.transports.security import check_fits, read_private, read_secret
from dspark_spark.drafting import workers_file

File = Annotated[Path, AfterValidator(expand_home)]
_JOINT_OPTIONS = (("curve_secret_key", "curve_server_key"), ("tls_ca", "tls_certificate", "tls_key"))
"""The groups of options that must be given together or not at all."""
Address = Annotated[str, AfterValidator(completed)]


class PluginOptions(BaseModel):
    """The plugin's options, which docs/reference/vllm-plugin.md describes."""

    model_config = ConfigDict(extra="forbid", frozen=True, allow_inf_nan=False)

    workers: Annotated[list[Address], BeforeValidator(lambda value: [value] if isinstance(value, str) else value)] = []
    workers_file: File | None = None
    drafter: str | None = Field(default=None, min_length=1)
    target: str | None = Field(default=None, min_length=1)
    digest_whole_files: bool = False
    checkpoint_line: Annotated[str, AfterValidator(check_name)] | None = None
    draft_deadline_ms: int = Field(default=1000, ge=1, le=DEADLINE_MS_MAX)
    worker_slots: int | None = Field(default=None, ge=1)
    worker_context: int = Field(default=2048, ge=64)
    tap_memory_gib: float | None = Field(default=None, gt=0)
    draft_temperature: float | None = Field(default=None, ge=0, le=4)
    draft_support: Literal[16, 32, 64, 256] = 32
    draft_reach: int | None = Field(default=None, ge=0, le=POSITION_MAX)
    audit_rate: float = Field(default=1.0, ge=0, le=1)
    secret_file: File | None = None
    private_network: bool = False
    curve_secret_key: File | None = None
    curve_server_key: File | None = None
    tls_ca: File | None = None
    tls_certificate: File | None = None
    tls_key: File | None = None
    metrics_host: str = "127.0.0.1"
    metrics_port: int | None = Field(default=None, ge=1, le=65535)

    @property
    def slots(self) -> int:
        """The total slots of all workers. A workers file is not read, since every node must get the same number."""
        return self.worker_slots or WORKER_SLOTS * max(1, len(self.workers))

    @property
    def security(self) -> Security:
        curve = tls = None
        if self.curve_secret_key and self.curve_server_key:
            curve = CurveFiles(self.curve_secret_key, self.curve_server_key)
        if self.tls_ca and self.tls_certificate and self.tls_key:
            tls = TlsFiles(self.tls_ca, self.tls_certificate, self.tls_key)
        return Security(self.secret_file, curve, tls, self.private_network)

    def check_files(self) -> None:
        """Check that the named files are usable. Raises UserError.

        This is separate from `parse`, since only the machine that talks to the workers needs the files.
        """
        readers = {
            "secret_file": read_secret,
            "curve_secret_key": read_secret_key,
            "curve_server_key": read_public_keys,
            "tls_ca": Path.stat,
            "tls_certificate": Path.stat,
            "tls_key": read_private,
        }
        for name, read in readers.items():
            try:
                if (path := getattr(self, name)) is not None:
                    read(path)  # type: ignore[operator]
            except (TransportError, OSError) as error:
                raise UserError(f"speculator_options.{name}: {error}") from None
        if self.workers_file is not None:
            with naming_fields_in_errors():
                workers_file.parse(workers_file.read(self.workers_file), self.workers_file)


def parse(raw: Mapping[str, Any] | None) -> PluginOptions:
    """Validate the options without reading any file. Raises UserError that names the field."""
    try:
        options = PluginOptions.model_validate(raw or {})
    except ValidationError as error:
        first_problem = error.errors()[0]
        name = ".".join(map(str, first_problem["loc"]))
        reason = first_problem["msg"]
        if first_problem["type"] == "extra_forbidden":
            close_names = difflib.get_close_matches(name, PluginOptions.model_fields, 1)
            hint = f"did you mean {close_names[0]}?" if close_names else f"use {', '.join(PluginOptions.model_fields)}"
            reason = f"unknown: {hint}"
        raise UserError(f"speculator_options.{name}: {reason}") from None
    if bool(options.workers) == bool(options.workers_file):
        raise UserError('speculator_options: give either "workers": ["HOST:PORT"] or "workers_file": "PATH"')
    for names in _JOINT_OPTIONS:
        missing = [name for name in names if getattr(options, name) is None]
        if 0 < len(missing) < len(names):
            raise UserError(f"speculator_options.{missing[0]} is missing: give all of {', '.join(names)}")
    for address in options.workers:
        line = workers_file.WorkerLine(address, option="speculator_options.workers")
        if options.workers.count(address) > 1:
            raise line.error(f"{address} is there twice: name every worker once")
        try:
            check_fits(address, options.security)
        except UnencryptedLinkError as error:
            raise line.error(error.describe('--private-network (here "private_network": true)')) from None
        except TransportError as error:
            raise line.error(str(error)) from None
    return options


@contextmanager
def naming_fields_in_errors() -> Iterator[None]:
    """Reword a UserError about a command-line option, so that it names the field of the same name."""
    try:
        yield
    except UserError as error:
        name = "workers" if error.option == "--worker" else error.option.removeprefix("--").replace("-", "_")
        if name not in PluginOptions.model_fields:
            raise
        raise UserError(error.rename_option(error.option, f"speculator_options.{name}")) from None
