"""Declares the options of the server's HTTP endpoint. `binding` turns each field into a flag and a --config key."""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any, ClassVar, Literal

from typer import Option

from dspark.process.health import progress
from dspark.startup.settings import common

SHUTDOWN_TIMEOUT_VARIABLE = "DSPARK_SHUTDOWN_TIMEOUT"
"""The environment variable in which `dspark launch` gives its cluster file's `stop_s` to each server."""
LogprobsMode = Literal["raw_logprobs", "processed_logprobs"]


def _sampling_option(text: str, minimum: float, maximum: float | None) -> Any:
    """Declare the default of a sampling parameter."""
    return Option(help=text, min=minimum, max=maximum, rich_help_panel="Sampling defaults")


@dataclass(frozen=True, slots=True)
class HttpOptions:
    """The address, the access rules, the limits and the request defaults of the HTTP endpoint."""

    TITLE: ClassVar[str] = "HTTP endpoint"

    host: Annotated[str, Option(help="The interface to listen on; 0.0.0.0 opens the server to other machines.")] = (
        "127.0.0.1"
    )
    port: Annotated[int, Option(min=0, max=65535, help="The port to listen on; 0 takes a free one.")] = 8000
    api_key_file: Annotated[
        Path | None,
        Option(
            help="A file with one API key, or its hash as sha256:HEX, on each line. Beyond loopback, the default is a "
            "generated key."
        ),
    ] = None
    api_key: Annotated[
        list[str] | None,
        Option(help="An API key; repeat it for more. Other users of this machine can read it: prefer --api-key-file."),
    ] = field(default=None, repr=False)
    no_api_key: Annotated[
        bool,
        Option("--no-api-key", help="Generate no API key, so that whoever reaches --host may use the server."),
    ] = False
    weights_dir: Annotated[
        Path | None,
        Option(
            help="Let a trainer load the checkpoints in this folder into the running server, pause it, and abort its "
            "requests. It needs --weights-key-file."
        ),
    ] = None
    weights_key_file: Annotated[
        Path | None, Option(help="A file like --api-key-file, with the trainer's keys for the routes of --weights-dir.")
    ] = None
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
    logprobs_mode: Annotated[
        LogprobsMode,
        Option(
            help="Whether the logprobs of generated tokens are of the model's raw logits, or of the distribution that "
            "is sampled, after penalties, temperature and truncation. Those of a prompt are always raw."
        ),
    ] = "raw_logprobs"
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
    shutdown_timeout: Annotated[
        int,
        Option(
            min=0,
            envvar=SHUTDOWN_TIMEOUT_VARIABLE,
            show_envvar=False,
            help="How many seconds running requests may take to finish when the server stops. After that they get an "
            "error.",
        ),
    ] = 30
    progress_deadline_s: Annotated[
        float,
        Option(
            min=0,
            envvar=progress.DEADLINE_VARIABLE,
            show_envvar=False,
            help="How many seconds the engine, or a child process, may go without progress before it counts as hung. "
            "A long pass gets ten times its expected time if that is more. 0 turns this off.",
        ),
    ] = progress.DEFAULT_DEADLINE_S
    public_metrics: Annotated[bool, Option(help="Serve /metrics without an API key.")] = False
    vllm_metrics: Annotated[
        bool, Option(help="Also report metrics under vLLM's names, for routers, autoscalers and dashboards.")
    ] = False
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
    temperature: Annotated[
        float | None, _sampling_option("The temperature of requests that set none; 0 is greedy.", 0, 2)
    ] = None
    top_p: Annotated[float | None, _sampling_option("The default `top_p`; 1 turns it off.", 0, 1)] = None
    top_k: Annotated[int | None, _sampling_option("The default `top_k`; 0 turns it off.", -1, None)] = None
    min_p: Annotated[float | None, _sampling_option("The default `min_p`; 0 turns it off.", 0, 1)] = None
    presence_penalty: Annotated[float | None, _sampling_option("The default `presence_penalty`.", -2, 2)] = None
    frequency_penalty: Annotated[float | None, _sampling_option("The default `frequency_penalty`.", -2, 2)] = None
    repetition_penalty: Annotated[
        float | None, _sampling_option("The default `repetition_penalty`, on all tokens; 1 turns it off.", 0.01, 100)
    ] = None
    repeat_penalty: Annotated[
        float | None,
        _sampling_option("The same on the last 64 tokens, as in llama.cpp. --repetition-penalty wins.", 0.01, 100),
    ] = None
    max_tokens: Annotated[
        int | None, _sampling_option("The default `max_tokens`. A request may ask for more.", 1, None)
    ] = None
