"""The options of `serve`, `spark` and `worker`: one field each, with its type, bounds, help and default.

To add an option, add a field. It is then on the command line, in `--help` and in `--config` files, and it arrives in
the field of the same name of the settings that its class names (see `binding`). Fields that benchmarks offer too take
their declaration from `options`.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Annotated, ClassVar, Literal

from typer import Option

from dspark import logs
from dspark.app import options
from dspark.capacity import USUAL_SLOTS
from dspark.errors import UserError


@dataclass(frozen=True, slots=True)
class Machine:
    """For every role on one machine: `SparkSettings`, `EngineSettings`, `WorkerSettings`, and the workers of `serve`.

    `roles.prepare` replaces dtype 'auto' and threads None by what it chooses, `roles.with_context` a context of 0.
    """

    TITLE: ClassVar[str] = "Model and machine"
    TARGET_ONLY: ClassVar[tuple[str, ...]] = (
        "quantization",
        "kv_cache_dtype",
        "enable_prefix_caching",
        "kv_cache_tokens",
    )

    target: options.Target = "embedded"
    device: options.Device = "cpu"
    dtype: options.Dtype = "auto"
    threads: options.Threads = None
    slots: Annotated[int, Option(min=1, max=256, help="Requests that decode at once.")] = USUAL_SLOTS
    max_context: options.ServedContext = 0
    quantization: options.Quantization = "none"
    kv_cache_dtype: options.KvCacheDtype = "auto"
    digest_whole_files: Annotated[
        bool,
        Option(
            "--digest-whole-files",
            help="Verifier and worker compare every byte of their weights, not only sizes and ends; give it to both.",
        ),
    ] = False
    enable_prefix_caching: Annotated[
        bool, Option(help="Start a prompt from the longest prefix that an earlier request has computed.")
    ] = True
    kv_cache_tokens: Annotated[
        int | None,
        Option(min=1, help="Most tokens that all slots hold together; beyond it requests wait or are preempted."),
    ] = None


class LogLevel(StrEnum):
    DEBUG = "debug"
    INFO = "info"
    WARNING = "warning"
    ERROR = "error"


class LogFormat(StrEnum):
    TEXT = "text"
    JSON = "json"


@dataclass(frozen=True, slots=True)
class Logs:
    """For `dspark.logs`."""

    TITLE: ClassVar[str] = "Logs and monitoring"

    log_level: Annotated[
        LogLevel, Option(case_sensitive=False, help="Log from this level on; 'debug' adds a line for every round.")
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
    """For `WorkerSettings`."""

    TITLE: ClassVar[str] = Logs.TITLE

    http_port: Annotated[
        int | None, Option(min=0, max=65535, help="Serve /health, /ready, /metrics and /version on this port.")
    ] = None
    http_host: Annotated[str, Option(help="Interface of --http-port, which asks for no key.")] = "127.0.0.1"


class RequestGroups(StrEnum):
    """How many groups of requests take turns on the link."""

    AUTO = "auto"
    ONE = "1"
    TWO = "2"

    @property
    def number(self) -> int | None:
        return None if self is RequestGroups.AUTO else int(self.value)


@dataclass(frozen=True, slots=True)
class Decoding:
    """For `SparkSettings` and `EngineSettings`."""

    TITLE: ClassVar[str] = "Speculation"

    speculative: options.Speculative = options.DEFAULT_SPECULATIVE
    draft_deadline_ms: Annotated[
        int, Option(min=1, max=600_000, help="Milliseconds to wait for drafts before going on.")
    ] = 1000
    audit_rate: Annotated[float, Option(min=0, max=1, help="Share of the drafted tokens whose draw is repeated.")] = 1.0
    adaptive_depth: Annotated[
        bool,
        Option(
            "--adaptive-depth/--fixed-depth",
            help="Draft as deep as pays by past acceptance and measured times, not at all where the target is quicker "
            "alone; or always to num_speculative_tokens.",
        ),
    ] = True
    request_groups: Annotated[
        RequestGroups, Option(help="Groups of requests that take turns on the link; 'auto' measures.")
    ] = RequestGroups.AUTO


@dataclass(frozen=True, slots=True)
class Shorthands:
    """The two fields of --speculative-config that other engines have options for."""

    TITLE: ClassVar[str] = "Speculation"

    drafter: Annotated[
        str | None, Option(help="A DSpark checkpoint or a small model: short for `model` in --speculative-config.")
    ] = None
    num_speculative_tokens: Annotated[
        int | None, Option(min=0, help="Most drafts of a round, 0 for none: short for that field of the same JSON.")
    ] = None

    def added_to(self, speculative: str) -> str:
        """Raises UserError for a field that has another value there."""
        from dspark.speculative import parse

        given = {"model": self.drafter, "num_speculative_tokens": self.num_speculative_tokens}
        if not (given := {name: value for name, value in given.items() if value is not None}):
            return speculative
        fields = parse(speculative).model_dump(exclude_defaults=True)
        for name, value in given.items():
            if fields.setdefault(name, value) != value:
                flag = "--drafter" if name == "model" else "--num-speculative-tokens"
                raise UserError(f"{flag} {value}: --speculative-config has {name} {fields[name]}: keep one of them")
        return json.dumps(fields)


class WorkAhead(StrEnum):
    AUTO = "auto"
    ON = "on"
    OFF = "off"


@dataclass(frozen=True, slots=True)
class Drafting:
    """For `WorkerSettings`; `serve` hands them to its workers."""

    TITLE: ClassVar[str] = "Speculation"

    copy: options.Copy = True
    work_ahead: Annotated[
        WorkAhead,
        Option(
            help="A draft model prepares the next round while the target verifies; 'auto' does so for verifiers on "
            "other machines."
        ),
    ] = WorkAhead.AUTO
    stop_below: Annotated[
        float | None,
        Option(
            min=0,
            max=1,
            show_default="0.4; 0 with --fixed-depth",
            help="A draft model ends a chain once the chance that all of it is accepted is below this.",
        ),
    ] = None
    draft_block_size: Annotated[
        int | None,
        Option(min=1, show_default="the drafter's own", help="Drafts of a block: DeepSeek-V4's drafter takes 5 to 7."),
    ] = None


@dataclass(frozen=True, slots=True)
class Http:
    """For `EndpointSettings`."""

    TITLE: ClassVar[str] = "HTTP endpoint"

    host: Annotated[str, Option(help="Interface of the endpoint; 0.0.0.0 opens it to other machines.")] = "127.0.0.1"
    port: Annotated[int, Option(min=0, max=65535, help="Port of the endpoint; 0 takes a free one.")] = 8000
    api_key_file: Annotated[
        Path | None, Option(help="File with one API key or sha256:HEX a line; without keys none is asked for.")
    ] = None
    api_key: Annotated[
        list[str] | None,
        Option(help="An API key; repeat it for more. Other users of this machine can read it: prefer --api-key-file."),
    ] = field(default=None, repr=False)
    allowed_host: Annotated[
        list[str] | None, Option(help="Answer only under this name, e.g. '*.example.org'; repeat it for more.")
    ] = None
    max_requests: Annotated[int, Option(min=1, help="Requests in progress; more get 503.")] = 1024
    max_requests_per_key: Annotated[
        int | None, Option(min=1, help="Requests in progress of one key (without keys: one address); more get 429.")
    ] = None
    requests_per_minute: Annotated[
        int | None, Option(min=1, help="Rate of one key (without keys: one address); more get 429.")
    ] = None
    min_priority: Annotated[
        int | None, Option(max=0, help="Lowest `priority` that requests may ask for; 0 lets none jump the queue.")
    ] = None
    reasoning_parser: Annotated[
        Literal["qwen3", "deepseek_r1"] | None,
        Option(help="Give a model's <think> block a field of its own; vLLM's two names do the same, for SmolLM3 too."),
    ] = None
    client_timeout: Annotated[
        int, Option(min=1, help="Seconds that a client may take to send a request, or to read on in an answer.")
    ] = 60
    ui: Annotated[bool, Option(help="Serve the page at /: chat, rounds, workers and alarms.")] = True
    served_model_name: Annotated[
        list[str] | None,
        Option(help="The model's name in requests and answers; repeat it for further names that requests may use."),
    ] = None
    generation_config: Annotated[
        str, Option(help="Sampling defaults: 'auto' (the target's own), 'vllm' (none), or a folder with the file.")
    ] = "auto"
    override_generation_config: Annotated[str, Option(help="Sampling defaults that win: '{\"temperature\": 0.5}'.")] = (
        "{}"
    )


@dataclass(frozen=True, slots=True)
class Link:
    """For `SparkSettings` and `WorkerSettings`; `roles.link_security` reads the files."""

    TITLE: ClassVar[str] = "Link between verifier and worker"

    secret_file: Annotated[
        Path | None, Option(help="File with a secret that both ends share, 16 bytes or more, readable by you alone.")
    ] = None
    curve_secret_key: Annotated[
        Path | None, Option(help="CURVE: this end's secret key, made by `dspark keys`; for tcp:// (ZeroMQ).")
    ] = None
    curve_server_key: Annotated[Path | None, Option(help="CURVE: file with the worker's public key.")] = None
    curve_clients: Annotated[
        Path | None, Option(help="CURVE: public keys of the verifiers that may connect, one a line.")
    ] = None
    tls_ca: Annotated[Path | None, Option(help="TLS: PEM file of the private CA; for tls+tcp://.")] = None
    tls_certificate: Annotated[Path | None, Option(help="TLS: PEM file of this end's certificate.")] = None
    tls_key: Annotated[Path | None, Option(help="TLS: PEM file of this end's private key, readable by you alone.")] = (
        None
    )
    allow_v1: Annotated[
        bool, Option("--allow-v1", help="Also speak wire version 1: greedy requests only, tokens without rows.")
    ] = False


class Backend(StrEnum):
    """What carries the hidden rows of a group's ranks."""

    AUTO = "auto"
    SHM = "shm"
    TCP = "tcp"
    GLOO = "gloo"
    NCCL = "nccl"


class Sampler(StrEnum):
    """How a group's ranks share the head and the sampling."""

    VOCABULARY = "vocabulary"
    REPLICATED = "replicated"
    REQUESTS = "requests"


@dataclass(frozen=True, slots=True)
class Ranks:
    """For `placement`, which also reads torchrun's variables."""

    TITLE: ClassVar[str] = "Tensor parallelism"
    SPARK_ONLY: ClassVar[tuple[str, ...]] = ("tp_sampler", "restart_group")

    tensor_parallel_size: Annotated[
        int | None,
        Option("--tensor-parallel-size", "--tp", min=1, help="Ranks that share the model; default one a node."),
    ] = None
    nnodes: Annotated[int, Option(min=1, help="Nodes of the group; run the same command on each.")] = 1
    node_rank: Annotated[int, Option(min=0, help="This node's number; node 0 serves.")] = 0
    master_addr: Annotated[str | None, Option(help="Address of node 0 on the group's private network.")] = None
    master_port: Annotated[
        int | None, Option(min=1, max=65535, help="Where the ranks meet; default 29500, on one node a free port.")
    ] = None
    distributed_backend: Annotated[
        Backend, Option(help="'auto': nccl on GPUs; shm on one host, tcp between two ranks, else gloo.")
    ] = Backend.AUTO
    tp_sampler: Annotated[Sampler, Option(help="Split head and sampling by token ids, not at all, or by requests.")] = (
        Sampler.VOCABULARY
    )
    join_deadline_s: Annotated[float, Option(min=1, max=86_400, help="Seconds for all ranks to meet.")] = 120.0
    load_deadline_s: Annotated[float, Option(min=1, max=86_400, help="Seconds to wait for a rank that loads.")] = 900.0
    step_deadline_s: Annotated[
        float, Option(min=1, max=86_400, help="Seconds that a rank may be silent or late before the group ends.")
    ] = 8.0
    restart_group: Annotated[bool, Option(help="On one node: start a broken group again, instead of exiting.")] = True
    headless: Annotated[bool, Option("--headless", hidden=True, help="vLLM's; implied above node 0.")] = False
    local_rank: Annotated[int, Option(hidden=True, min=0, help="Given by the rank that starts this one.")] = 0
