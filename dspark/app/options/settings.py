"""Declares the options of `serve`, `spark`, `worker` and `join`: one field each, with its type, help and default.

These classes hold what the user has requested. A size that is left to dspark is `AUTO`, and what dspark then chooses
is a `Runtime` or a `ResolvedModel` of `dspark.app.serving`.

A new field appears on the command line, in `--help` and in `--config` files by itself (see `binding`). Pass it on by
keyword where `dspark.app.serving` builds the settings of the verifier or the worker. Options that benchmarks offer too
are declared in `common`.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Annotated, ClassVar, Literal

from typer import Option

from dspark.app.options import common
from dspark.app.options.binding import PARSED_AUTO
from dspark.errors import UserError
from dspark.models.engines.llama_cpp.setup import CACHE_TYPES
from dspark.process import logs
from dspark.startup.capacity import VERIFIER_SLOTS, WORKER_SLOTS
from dspark.startup.request import AUTO, Auto

MIN_BATCH_TOKENS = 64
"""The smallest batch that can be requested. It holds a request's deepest round, which must not be divided."""


@dataclass(frozen=True, slots=True)
class ModelOptions:
    """The model to run, and the hardware and memory that it may use, as the user has requested them."""

    TITLE: ClassVar[str] = "Model and machine"
    TARGET_ONLY: ClassVar[tuple[str, ...]] = (
        "quantization",
        "kv_cache_dtype",
        "enable_prefix_caching",
        "prefix_cache_gib",
        "prefix_cache_dir",
        "prefix_cache_dir_gib",
        "rpc",
        "max_num_batched_tokens",
        "ubatch_size",
        "fit",
        "moe_cache_mib",
        "mmap_experts",
        "mmproj",
        "no_mmproj",
        "image_max_tokens",
    )
    DRAFT_ONLY: ClassVar[tuple[str, ...]] = (
        "n_gpu_layers_draft",
        "n_cpu_moe_draft",
        "cpu_moe_draft",
        "cache_type_k_draft",
        "cache_type_v_draft",
    )

    target: common.Target = "embedded"
    device: common.Device = "cpu"
    dtype: common.Dtype = "auto"
    threads: Annotated[int | Auto, common.THREADS_OPTION] = AUTO
    slots: Annotated[
        int | Auto,
        Option(
            min=1,
            max=256,
            show_default=f"up to {VERIFIER_SLOTS} as memory allows, and {WORKER_SLOTS} on a worker",
            help="How many requests decode at once, by continuous batching.",
        ),
    ] = AUTO
    max_context: Annotated[int | Auto, common.SERVED_CONTEXT_OPTION] = field(default=AUTO, metadata={PARSED_AUTO: 0})
    quantization: common.Quantization = "none"
    kv_cache_dtype: common.KvCacheDtype = "auto"
    engine: common.Engine = "auto"
    digest_whole_files: Annotated[
        bool,
        Option(
            "--digest-whole-files",
            help="Verifier and worker compare digests of their whole weight files, not only of the files' sizes and "
            "ends. Give it to both.",
        ),
    ] = False
    enable_prefix_caching: Annotated[
        bool, Option(help="Reuse the longest prefix of a prompt that an earlier request has computed.")
    ] = True
    kv_cache_tokens: Annotated[
        int | Auto,
        Option(
            min=1,
            show_default="as memory allows",
            help="The most tokens that the KV cache holds for all requests together. Beyond that, requests wait or "
            "are preempted; at a worker they wait for drafts.",
        ),
    ] = AUTO
    max_num_batched_tokens: Annotated[
        int | Auto,
        Option(
            min=MIN_BATCH_TOKENS,
            show_default="256, or --ubatch-size with llama.cpp on a GPU",
            help="The most prompt tokens of one engine step (chunked prefill). Larger steps can compute a prompt "
            "faster, but delay the tokens of other requests.",
        ),
    ] = AUTO
    prefix_cache_gib: Annotated[
        float | Auto,
        Option(
            min=0,
            help="The RAM, in GiB, for cached prefixes that were evicted from their slot; 0 keeps none. The default "
            "is a quarter of what the weights and the KV cache leave, or what keeps one chat cached, and at most 8. "
            "With --kv-cache-tokens, it covers only the saved states of a model that has them, such as Qwen3.5 or "
            "Gemma 4.",
        ),
    ] = AUTO
    prefix_cache_dir: Annotated[
        Path | None,
        Option(
            help="A folder that keeps cached prefixes across restarts. Users' text can be recovered from its files."
        ),
    ] = None
    prefix_cache_dir_gib: Annotated[
        float, Option(min=0, callback=common.finite_gib, help="The size limit of --prefix-cache-dir, in GiB.")
    ] = 16.0
    mmproj: Annotated[
        Path | None,
        Option(
            show_default="the one beside the GGUF, or in its repository",
            help="The GGUF with the model's image encoder. Images need llama.cpp: `dspark install llama`.",
        ),
    ] = None
    no_mmproj: Annotated[
        bool, Option("--no-mmproj", help="Take no images, and spend no download or memory on an image encoder.")
    ] = False
    image_max_tokens: Annotated[
        int | None,
        Option(
            min=1,
            max=16_384,
            show_default="the encoder's own limit",
            help="Scale each image down to about this many tokens, if the encoder's resolution is variable.",
        ),
    ] = None
    n_gpu_layers: Annotated[
        int | None,
        common.gpu_layers(
            "How many layers to offload to the GPUs, counting the output head. 'auto' takes as many as fit, or none "
            "with --device cpu."
        ),
    ] = None
    tensor_split: common.TensorSplit = ""
    fit: Annotated[
        Literal["on", "off"],
        common.llama_option("Whether experts and layers that exceed the VRAM stay in RAM. Other engines ignore it."),
    ] = "on"
    n_cpu_moe: Annotated[
        int | Auto,
        common.llama_option(
            "Keep the MoE experts of the first N layers in RAM. With one GPU and --n-gpu-layers auto, a target's "
            "default is the smallest number with which all layers fit.",
            min=0,
            metavar="N",
        ),
    ] = AUTO
    cpu_moe: Annotated[bool, common.llama_option("Keep all MoE experts in RAM.", "--cpu-moe")] = False
    moe_cache_mib: Annotated[
        int,
        common.llama_option(
            "The VRAM, in MiB, for llama.cpp's experimental cache of the experts that stay in RAM.", min=0, metavar="N"
        ),
    ] = 0
    mmap_experts: Annotated[
        bool,
        common.llama_option(
            "Serve a MoE GGUF that exceeds the RAM, by reading its experts from disk as they are needed.",
            "--mmap-experts",
        ),
    ] = False
    ubatch_size: Annotated[
        int | Auto,
        common.llama_option(
            "The most tokens that are computed at once: by default 512, or 2048 on a GPU with experts in RAM. On "
            "other engines it limits an engine step.",
            min=MIN_BATCH_TOKENS,
            metavar="N",
        ),
    ] = AUTO
    cache_type_k: Annotated[str, common.cache_type(f"The type of the KV cache's keys: {', '.join(CACHE_TYPES)}.")] = (
        "f16"
    )
    cache_type_v: Annotated[str, common.cache_type("The type of the KV cache's values.")] = "f16"
    flash_attn: Annotated[
        Literal["auto", "on", "off"], common.llama_option("Whether to use flash attention. Other engines ignore it.")
    ] = "auto"
    rpc: Annotated[
        str,
        common.llama_option(
            "llama.cpp's RPC servers, with commas between them. Their devices count as GPUs, before this machine's. "
            "Nothing on that link is encrypted or authenticated.",
            metavar="HOST:PORT",
        ),
    ] = ""
    n_gpu_layers_draft: Annotated[int | None, common.gpu_layers("--n-gpu-layers for a draft model.")] = None
    n_cpu_moe_draft: Annotated[
        int | None, common.llama_option("--n-cpu-moe for a draft model.", min=0, metavar="N")
    ] = None
    cpu_moe_draft: Annotated[bool, common.llama_option("--cpu-moe for a draft model.", "--cpu-moe-draft")] = False
    cache_type_k_draft: Annotated[str | None, common.cache_type("--cache-type-k for a draft model.")] = None
    cache_type_v_draft: Annotated[str | None, common.cache_type("--cache-type-v for a draft model.")] = None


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

    TITLE: ClassVar[str] = Logs.TITLE

    http_port: Annotated[
        int | None, Option(min=0, max=65535, help="Serve /health, /ready, /metrics and /version on this port.")
    ] = None
    http_host: Annotated[str, Option(help="The interface for --http-port. That port asks for no API key.")] = (
        "127.0.0.1"
    )


class RequestGroups(StrEnum):
    """The number of request groups that alternate between drafting and verification."""

    AUTO = "auto"
    ONE = "1"
    TWO = "2"

    @property
    def number(self) -> int | None:
        return None if self is RequestGroups.AUTO else int(self.value)


@dataclass(frozen=True, slots=True)
class Decoding:
    """The verifier's side of speculative decoding."""

    TITLE: ClassVar[str] = "Speculation"

    speculative: common.Speculative = common.DEFAULT_SPECULATIVE
    draft_deadline_ms: Annotated[
        int,
        Option(
            min=1, max=600_000, help="How many milliseconds to wait for drafts before the target goes on without them."
        ),
    ] = 1000
    audit_rate: Annotated[
        float,
        Option(min=0, max=1, help="The share of draft tokens whose draw the verifier repeats, to check the worker."),
    ] = 1.0
    adaptive_depth: Annotated[
        bool,
        Option(
            "--adaptive-depth/--fixed-depth",
            help="Choose the number of drafts from past acceptance and measured times, and draft nothing where the "
            "target alone is faster. --fixed-depth always drafts num_speculative_tokens.",
        ),
    ] = True
    request_groups: Annotated[
        RequestGroups,
        Option(
            help="With 2, the worker drafts for one group of requests while the target verifies the other. 'auto' "
            "measures which is faster."
        ),
    ] = RequestGroups.AUTO


@dataclass(frozen=True, slots=True)
class Shorthands:
    """The two fields of --speculative-config that other engines have options for."""

    TITLE: ClassVar[str] = "Speculation"

    drafter: Annotated[
        str | None,
        Option(
            help="A DSpark checkpoint, a drafter's GGUF, a small draft model, or mtp:MODEL for a model's MTP head. It "
            "is short for `model` in --speculative-config."
        ),
    ] = None
    num_speculative_tokens: Annotated[
        int | None,
        Option(
            min=0,
            help="The most draft tokens of a round; 0 serves the target alone. It is short for the field of this name "
            "in --speculative-config.",
        ),
    ] = None

    def merge_into(self, speculative: str) -> str:
        """Return the --speculative-config with these options added. Raises UserError where the two disagree."""
        from dspark.startup.speculative import parse

        values = {"model": self.drafter, "num_speculative_tokens": self.num_speculative_tokens}
        given = {name: value for name, value in values.items() if value is not None}
        if not given:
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
    """The worker's side of speculative decoding. `serve` passes these options to its workers."""

    TITLE: ClassVar[str] = "Speculation"

    copy: common.PromptLookup = True
    work_ahead: Annotated[
        WorkAhead,
        Option(
            help="A draft model prepares the next round while the target verifies this one. 'auto' does so for "
            "verifiers on other machines, and for a target that is spread over several."
        ),
    ] = WorkAhead.AUTO
    stop_below: Annotated[
        float | None,
        Option(
            min=0,
            max=1,
            show_default="0.4; 0.55 with another tokenizer, 0.3 for an MTP head, 0 with --fixed-depth",
            help="A draft model or an MTP head stops drafting once the probability that all its drafts are "
            "accepted is below this.",
        ),
    ] = None
    draft_block_size: Annotated[
        int | None,
        Option(
            min=1,
            show_default="the drafter's own",
            help="The draft tokens of one block. DeepSeek-V4's drafter takes 5 to 7.",
        ),
    ] = None
    draft_shortlist: Annotated[
        int | None,
        Option(
            min=0,
            show_default="32768 in a vocabulary of more than 65536",
            help="An MTP head drafts from this many of the first token ids, the last ones, and those near the tokens "
            "of the request's recent text. 0 takes the whole vocabulary.",
        ),
    ] = None
    draft_reach: Annotated[
        int | None,
        Option(
            min=0,
            show_default="the drafter's own",
            help="The draft context window: the most tokens of a long text that the drafter reads; 0 reads all. "
            "Give the verifiers the same value as draft_reach in --speculative-config.",
        ),
    ] = None


@dataclass(frozen=True, slots=True)
class Remembering:
    """The use of earlier answers as a source of drafts, in the verifier and in its workers."""

    TITLE: ClassVar[str] = "Speculation"

    remember_answers: Annotated[
        bool,
        Option(
            help="Draft from earlier answers of the same API key, `cache_salt` and verifier. Whoever shares those can "
            "test guesses at the answers of others, by how many drafts are accepted and how fast."
        ),
    ] = False
    answers_folder: Annotated[
        Path | None,
        Option(
            help="Remember answers across restarts, as readable tokens in this folder. The verifier needs a folder of "
            "its own, also for its workers to find their answers again."
        ),
    ] = None


@dataclass(frozen=True, slots=True)
class Http:
    """The address, the access rules, the limits and the request defaults of the HTTP endpoint."""

    TITLE: ClassVar[str] = "HTTP endpoint"

    host: Annotated[str, Option(help="The interface to listen on; 0.0.0.0 opens the server to other machines.")] = (
        "127.0.0.1"
    )
    port: Annotated[int, Option(min=0, max=65535, help="The port to listen on; 0 takes a free one.")] = 8000
    api_key_file: Annotated[
        Path | None,
        Option(
            help="A file with one API key, or its hash as sha256:HEX, on each line. Without keys the server asks for "
            "none."
        ),
    ] = None
    api_key: Annotated[
        list[str] | None,
        Option(help="An API key; repeat it for more. Other users of this machine can read it: prefer --api-key-file."),
    ] = field(default=None, repr=False)
    allowed_host: Annotated[
        list[str] | None,
        Option(help="Answer only requests for this host name, such as '*.example.org'; repeat it for more."),
    ] = None
    allowed_origins: Annotated[
        list[str] | None,
        Option(
            help="Let web pages of this origin, such as http://localhost:3000, use the server from a browser; repeat "
            "it for more, or give a JSON list."
        ),
    ] = None
    max_requests: Annotated[int, Option(min=1, help="The most requests in progress. Further ones get status 503.")] = (
        1024
    )
    max_requests_per_key: Annotated[
        int | None,
        Option(
            min=1,
            help="The most requests in progress for one API key, or without keys for one address. Further ones get "
            "status 429.",
        ),
    ] = None
    requests_per_minute: Annotated[
        int | None,
        Option(
            min=1,
            help="The most requests a minute for one API key, or without keys for one address. Further ones get "
            "status 429.",
        ),
    ] = None
    min_priority: Annotated[
        int | None,
        Option(max=0, help="The lowest `priority` that a request may ask for; with 0, none can jump the queue."),
    ] = None
    chat_template_file: Annotated[
        Path | None, Option(help="A file with a chat template in Jinja, which replaces the model's own.")
    ] = None
    reasoning_parser: Annotated[
        Literal["qwen3", "deepseek_r1", "mistral", "none"] | None,
        Option(
            show_default="as the chat template shows",
            help="How reasoning is separated from the answer: as a `<think>` block for `qwen3` and `deepseek_r1`, or a "
            "`[THINK]` block for `mistral`. With `none` it stays in the text.",
        ),
    ] = None
    reasoning_budget: Annotated[
        int,
        Option(
            min=-1,
            help="How many reasoning tokens are allowed where the request sets no budget: -1 is no limit, and 0 turns "
            "reasoning off for requests that do not turn it on.",
        ),
    ] = -1
    default_chat_template_kwargs: Annotated[
        str,
        Option(
            callback=common.json_text,
            help="Variables of the chat template that requests may override, as JSON: '{\"enable_thinking\": false}'.",
        ),
    ] = "{}"
    client_timeout: Annotated[
        int,
        Option(
            min=1, help="How many seconds a client may take to send its request, or to read the next part of an answer."
        ),
    ] = 60
    ui: Annotated[bool, Option(help="Serve the web page at /, which shows a chat, rounds, workers and alarms.")] = True
    served_model_name: Annotated[
        list[str] | None,
        Option(help="The model's name in requests and answers; repeat it for further names that requests may use."),
    ] = None
    generation_config: Annotated[
        str,
        Option(
            help="Where sampling defaults come from: 'auto' (the target's generation_config.json or GGUF), "
            "'vllm' (no file), or a folder that holds a generation_config.json."
        ),
    ] = "auto"
    override_generation_config: Annotated[
        str,
        Option(
            callback=common.json_text,
            help="Sampling defaults that override --generation-config, as JSON: '{\"temperature\": 0.5}'.",
        ),
    ] = "{}"


class ComputeMode(StrEnum):
    """The condition under which a server splits its model with a paired machine."""

    AUTO = "auto"
    ALWAYS = "always"
    OFF = "off"


@dataclass(frozen=True, slots=True)
class Joining:
    """The server's options for paired machines."""

    TITLE: ClassVar[str] = "A second machine"
    OFF: ClassVar[str] = "off"

    invite: Annotated[
        bool, Option("--invite", help="Print a code with which another machine can pair with this one: `dspark join`.")
    ] = False
    join_listen: Annotated[
        str,
        Option(
            metavar="HOST:PORT",
            help="The address at which paired machines connect; --invite uses the next port too. Nothing listens "
            "there without a pairing or --invite. 'off' serves without paired machines.",
        ),
    ] = "0.0.0.0:7780"
    compute: Annotated[
        ComputeMode,
        Option(
            help="When to split the model with a machine that runs `dspark join --compute`. 'auto' does so if that "
            "measures faster, or if the model does not fit this machine."
        ),
    ] = ComputeMode.AUTO
    lenders: Annotated[
        int,
        Option(
            min=0,
            max=15,
            help="Wait for this many machines that run `dspark join --lend`, and offload layers to them unless this "
            "machine's GPUs hold the model. With `dspark spark`, they use its --secret-file instead of a pairing.",
        ),
    ] = 0


@dataclass(frozen=True, slots=True)
class Lend:
    """The options with which a paired machine takes offloaded layers of the server's model."""

    TITLE: ClassVar[str] = "Lending memory"

    lend: Annotated[
        bool,
        Option(
            "--lend",
            help="Also offer this machine's GPUs, or else its memory, for a model that does not fit the other one. "
            "That machine can then run any code here as you.",
        ),
    ] = False
    lend_cache_gib: Annotated[
        float,
        Option(
            min=0,
            callback=common.finite_gib,
            help="The size limit, in GiB, of the disk cache that saves receiving weights again.",
        ),
    ] = 64.0
    secret_file: Annotated[
        Path | None, Option(help="In place of a pairing: the secret of the `dspark spark --lenders` at HOST.")
    ] = None
    lender_number: Annotated[
        int, Option(min=0, max=14, help="With --secret-file: which of its lenders this is, counting from 0.")
    ] = 0


@dataclass(frozen=True, slots=True)
class Link:
    """The keys and wire versions of the link between verifier and worker."""

    TITLE: ClassVar[str] = "Link between verifier and worker"

    secret_file: Annotated[
        Path | None,
        Option(help="A file with a secret of 16 bytes or more that both ends share. Make it readable by you alone."),
    ] = None
    curve_secret_key: Annotated[
        Path | None,
        Option(help="The file with this end's secret CURVE key, made by `dspark keys`. CURVE encrypts tcp:// links."),
    ] = None
    curve_server_key: Annotated[Path | None, Option(help="The file with the worker's public CURVE key.")] = None
    curve_clients: Annotated[
        Path | None,
        Option(help="The file with the public CURVE keys of the verifiers that may connect, one on each line."),
    ] = None
    tls_ca: Annotated[Path | None, Option(help="The PEM file of your private CA, for tls+tcp:// links.")] = None
    tls_certificate: Annotated[Path | None, Option(help="The PEM file of this end's TLS certificate.")] = None
    tls_key: Annotated[
        Path | None, Option(help="The PEM file of this end's private TLS key. Make it readable by you alone.")
    ] = None
    allow_v1: Annotated[
        bool,
        Option(
            "--allow-v1",
            help="Also speak wire version 1, which sends no draft distributions and so drafts for greedy requests "
            "only.",
        ),
    ] = False


class Backend(StrEnum):
    """The transport over which ranks exchange hidden states."""

    AUTO = "auto"
    SHM = "shm"
    TCP = "tcp"
    GLOO = "gloo"
    NCCL = "nccl"


class RankExchange(StrEnum):
    """The way in which ranks combine their results within a layer."""

    AUTO = "auto"
    COMPACT = "compact"


class Sampler(StrEnum):
    """The way in which ranks divide the output head and the sampling."""

    VOCABULARY = "vocabulary"
    REPLICATED = "replicated"
    REQUESTS = "requests"


@dataclass(frozen=True, slots=True)
class Ranks:
    """The options of tensor parallelism. `placement` combines them with torchrun's variables."""

    TITLE: ClassVar[str] = "Tensor parallelism"
    SPARK_ONLY: ClassVar[tuple[str, ...]] = ("tp_sampler", "rank_exchange", "restart_group")

    tensor_parallel_size: Annotated[
        int | None,
        Option(
            "--tensor-parallel-size", "--tp", min=1, help="How many ranks share the model; by default one on each node."
        ),
    ] = None
    nnodes: Annotated[
        int, Option(min=1, help="How many nodes the ranks run on. Run the same command on each node.")
    ] = 1
    node_rank: Annotated[int, Option(min=0, help="This node's number; node 0 serves.")] = 0
    master_addr: Annotated[str | None, Option(help="The address of node 0 on the ranks' private network.")] = None
    master_port: Annotated[
        int | None,
        Option(
            min=1, max=65535, help="The port where the ranks meet; by default 29500, and on a single node a free one."
        ),
    ] = None
    distributed_backend: Annotated[
        Backend,
        Option(
            help="How ranks exchange data. 'auto' takes nccl on GPUs; on CPUs it takes shm on one host, tcp between "
            "two ranks, and gloo otherwise."
        ),
    ] = Backend.AUTO
    tp_sampler: Annotated[
        Sampler,
        Option(help="How ranks split the output head and the sampling: by token ids, not at all, or by requests."),
    ] = Sampler.VOCABULARY
    rank_exchange: Annotated[
        RankExchange,
        Option(
            help="What ranks on CPUs exchange in each layer. compact sends far less, but its logits differ slightly "
            "from one rank's. auto keeps one rank's bits where the model allows that."
        ),
    ] = RankExchange.AUTO
    join_deadline_s: Annotated[
        float, Option(min=1, max=86_400, help="How many seconds the ranks wait for each other at the start.")
    ] = 120.0
    load_deadline_s: Annotated[
        float, Option(min=1, max=86_400, help="How many seconds to wait for a rank that is loading the model.")
    ] = 900.0
    step_deadline_s: Annotated[
        float, Option(min=1, max=86_400, help="How many seconds a rank may be silent or late before all ranks stop.")
    ] = 8.0
    restart_group: Annotated[
        bool, Option(help="On a single node, start all ranks again when one fails, instead of exiting.")
    ] = True
    headless: Annotated[bool, Option("--headless", hidden=True, help="vLLM's; implied above node 0.")] = False
    local_rank: Annotated[int, Option(hidden=True, min=0, help="Given by the rank that starts this one.")] = 0
