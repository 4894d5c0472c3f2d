"""Opens the server's HTTP endpoint, reads its default sampling parameters, and serves it until a signal arrives.

The port is bound before the model loads, so that a mistake shows at once, but it listens only afterwards. `spark` is
the loaded server (`LoadedVerifier`), and its *facts* are the settings and digests that /ready reports.
"""

import errno
import json
import os
import re
import shutil
import socket
import sys
import threading
from collections import ChainMap
from collections.abc import Callable, Mapping, Sequence
from copy import replace
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

from dspark import __version__
from dspark.app import console, interrupts
from dspark.app.console import say
from dspark.app.serving import access, ports, trainer_access
from dspark.errors import CommandFailedExit, HungError, UserError, describe_error
from dspark.models.identity import DEFAULTS, PARTS, TEMPLATE, TOKENIZER, ModelIdentity
from dspark.process.access import certificates
from dspark.process.access.api_keys import KEY_VARIABLE, check_api_key, read_api_keys, read_key_variable
from dspark.process.access.origins import origin_pattern
from dspark.process.children import link
from dspark.process.hardware import device_health
from dspark.process.health import progress
from dspark.process.installation import packages
from dspark.process.memory import garbage
from dspark.process.output import logs
from dspark.startup.settings import HttpOptions
from dspark.startup.settings.common import DEFAULT_URL
from dspark_proto.transports import settings_files
from dspark_proto.transports.endpoint import is_local
from dspark_proto.transports.text_file import TextFileError, decode

if TYPE_CHECKING:
    from starlette.applications import Starlette
    from starlette.types import ASGIApp

    from dspark.models.files.gguf_container import GgufContainer
    from dspark.models.text.tokenizer import ChatTokenizer
    from dspark.targets.outline import SourceOutline
    from dspark_proto.transports import TlsFiles
    from dspark_spark.build import LoadedVerifier
    from dspark_spark.http import EndpointSettings
    from dspark_spark.requests.defaults import SamplingDefaults


LINK_WAIT_S = 10.0
"""The longest wait for a first worker before the endpoint opens without one."""
HUNG_CLEAN_UP_S = 15.0
"""The time that a server with a hung engine gets to tell its clients and to stop its workers."""

Transport = Callable[["ASGIApp", Callable[[], bool], Callable[[], None]], None]
"""A replacement for the HTTP server, such as the Python API's pipes. It is called with (app, is_alive, on_signal)."""


class BoundEndpoint(Struct, frozen=True):
    """An HTTP endpoint whose options are checked and whose port is bound, but which does not listen yet."""

    http: HttpOptions
    sockets: list[socket.socket]
    on_signal: Callable[[], None] = lambda: None
    """Called last when SIGTERM or SIGINT begins the drain, so that a `SplitServer` can react too."""
    chat_template: str = ""
    last_lines: Callable[[], list[str]] = list
    """Returns extra lines to print after the `ready_lines`, such as an invitation. By default there are none."""
    transport: Transport | None = None
    """If this is set, there are no `sockets`."""
    on_ready: Callable[[], None] = lambda: None
    """Called after the ready lines are printed, and before the parent is told."""
    waits_for_worker: bool = True
    prints_ready_lines: bool = True
    """Whether to print the URL. A private port is reported only to the parent."""
    interruption: threading.Event | None = None
    """An event by which the parent process cuts the drain short, as a second signal would."""
    checks_model_names: bool = True
    """Whether a request must name the served model. Behind a gateway, the name has been resolved already."""
    typed_target: str = ""
    """The model's name or path as the user has given it, which requests may use too."""
    serves_embeddings: bool = False
    on_drain: Callable[[], None] = lambda: None
    """Tells the engine that the drain has begun."""
    extend_app: Callable[[Starlette, EndpointSettings], None] = lambda app, settings: None
    """Adds to each application of a language model, as the routes of --weights-dir do."""

    def duplicate(self, on_signal: Callable[[], None]) -> BoundEndpoint:
        """Return an endpoint on duplicates of the sockets, so that the port stays bound when its server closes them."""
        return replace(self, sockets=[listener.dup() for listener in self.sockets], on_signal=on_signal)

    def begin_drain(self) -> None:
        """Begin a graceful shutdown after a signal: running requests finish, and new requests are refused."""
        link.report_stopping()
        self.on_drain()
        self.on_signal()

    def release_port(self) -> None:
        """Close the sockets, so that new clients are refused during a drain instead of waiting."""
        for listener in self.sockets:
            listener.close()


def open_endpoint(http: HttpOptions, transport: Transport | None = None) -> BoundEndpoint:
    """Bind the endpoint's port, and give it an API key if it needs one. Call it before anything is loaded.

    Nothing listens on the port before `serve_endpoint`.
    Raises UserError for a port that cannot be bound, and for keys, origins and a template that cannot be used.
    """
    # A transport has no port to guard: its only client is this process's parent.
    if not (transport or http.api_key or http.api_key_file) and (variable_key := read_key_variable()):
        http = replace(http, api_key=[variable_key])
    if http.api_key_file is not None:
        read_api_keys(http.api_key_file)
    for key in http.api_key or ():
        check_api_key(key)
    trainer_access.check_options(http, has_port=transport is None)
    origin_pattern(http.allowed_origins or ())  # raises for a malformed origin
    check_template_variables(http.default_chat_template_kwargs)
    template = "" if http.chat_template_file is None else read_chat_template(http.chat_template_file)
    sockets = [] if transport else ports.take_port(http.host, http.port)
    try:
        http = access.ensure_api_key(http, [listener.getsockname()[0] for listener in sockets])
    except UserError:
        for listener in sockets:
            listener.close()
        raise
    return BoundEndpoint(http, sockets, chat_template=template, transport=transport)


def read_chat_template(file: Path) -> str:
    """Read and check the --chat-template-file. Raises UserError."""
    from dspark.models.config import ModelConfigError
    from dspark.models.text.chat_template import ChatTemplate

    try:
        template = decode(settings_files.read(file).content, file)
        if "messages" not in template or re.match(r'\s*\{\s*"', template):
            raise ModelConfigError(f"{file} is no template over `messages`: give the text of a chat_template.jinja")
        if fault := ChatTemplate(template, {}).fault:
            raise ModelConfigError(f"{file} is {fault}")
    except OSError as error:
        remedy = "check its path and permissions"
        raise UserError(f"--chat-template-file: {file} cannot be read ({error.strerror}): {remedy}") from None
    except (ModelConfigError, TextFileError) as error:
        raise UserError(f"--chat-template-file: {error}") from None
    return template


def check_template_variables(variables_json: str) -> None:
    """Check the --default-chat-template-kwargs. Raises UserError."""
    if variables_json != "{}":  # the import is slow
        from dspark_spark.chat.format_detection import default_variables

        default_variables(variables_json)


def parse_override_defaults(override: str) -> dict[str, object]:
    """Parse the --override-generation-config. Raises UserError."""
    from dspark_spark.requests import defaults

    option = "--override-generation-config"
    try:
        overrides = json.loads(override)
    except ValueError as error:
        raise UserError(f'{option}: {error}: give a JSON object such as {{"temperature": 0.5}}') from None
    if not isinstance(overrides, dict):
        raise UserError(f'{option}: give a JSON object such as {{"temperature": 0.5}}')
    defaults.check_names(overrides, option)
    defaults.read_defaults(overrides, option)
    return overrides


def merge_sampling_options(http: HttpOptions) -> str:
    """Return the --override-generation-config, overridden by options such as --temperature. Raises UserError."""
    options = {
        "temperature": http.temperature,
        "top_p": http.top_p,
        "top_k": http.top_k,
        "min_p": http.min_p,
        "presence_penalty": http.presence_penalty,
        "frequency_penalty": http.frequency_penalty,
        "repetition_penalty": http.repetition_penalty or http.repeat_penalty,
        "max_tokens": http.max_tokens,
    }
    given_options = {name: value for name, value in options.items() if value is not None}
    return json.dumps(parse_override_defaults(http.override_generation_config) | given_options)


def read_sampling_defaults(
    target: str, generation_config: str, override: str, gguf: GgufContainer | None = None
) -> SamplingDefaults:
    """Return the default sampling parameters. Raises UserError, also for a key that dspark cannot obey.

    `generation_config` and `override` are the values of --generation-config and --override-generation-config.
    `target` is empty if the model is not at hand yet.
    """
    from dspark.targets import generation_config as configs
    from dspark.targets.ignored_keys import MODEL_LEVEL_KEYS, of_sampling
    from dspark_spark.requests import defaults

    overrides = parse_override_defaults(override)
    config = configs.generation_config(generation_config, target, gguf)
    option = f"--generation-config {generation_config}"
    is_targets_own = generation_config == configs.AUTO
    if keys := ", ".join(of_sampling(config, (*defaults.SUPPORTED_CONFIG_KEYS, *MODEL_LEVEL_KEYS))):
        if not is_targets_own:
            raise UserError(f"{option}: its {configs.FILE} sets {keys}, which dspark lacks: remove that from the file")
        raise UserError(
            f"{target} sets {keys}, which dspark lacks, in its generation defaults: drop all these defaults with "
            f"--generation-config {configs.NO_MODEL_DEFAULTS}, or give that option a folder whose {configs.FILE} has "
            "only the others"
        )
    if target and not is_targets_own and (keys := ", ".join(configs.list_contradictions(config, target, gguf))):
        raise UserError(f"{option}: only the model's own files can set {keys}: change that there, or remove it here")
    return defaults.read_defaults(config, option, overrides)


def check_sampling_options(generation_config: str, override: str) -> None:
    """Check the sampling defaults as far as possible before the target is downloaded. Raises UserError."""
    if (generation_config, override) != ("auto", "{}"):  # the imports are slow, and the drafter's start waits for this
        read_sampling_defaults("", "vllm" if generation_config == "auto" else generation_config, override)


def read_and_print_sampling_defaults(
    target: str, generation_config: str, override: str, ignored: Sequence[str] = (), gguf: GgufContainer | None = None
) -> SamplingDefaults:
    """Read and print the sampling defaults, and warn of the tokenizer's `ignored` settings. Raises UserError."""
    chosen_defaults = read_sampling_defaults(target, generation_config, override, gguf)
    if ignored:
        say(f"warning: these settings of the model's files are ignored: {', '.join(ignored)}")
    changes_text = ", ".join(f"{name} {value}" for name, value in chosen_defaults.changed().items())
    say(f"default sampling parameters: {changes_text or 'those of the API'}")
    return chosen_defaults


def ignored_by_tokenizer(target: SourceOutline) -> list[str]:
    """Return the keys of a GGUF's tokenizer that have no effect."""
    from dspark.models.text.tokenizer import ChatTokenizer
    from dspark.targets import ignored_keys

    with garbage.importing():
        from dspark_spark.http.infill.fim_tokens import find_fim_tokens

    if target.gguf is None:
        return []
    tokenizer = target.tokenizer()
    by_llama_cpp = type(tokenizer) is not ChatTokenizer
    has_fim_tokens = find_fim_tokens(tokenizer) is not None
    return ignored_keys.of_tokenizer(target.gguf.container, by_llama_cpp=by_llama_cpp, has_fim_tokens=has_fim_tokens)


def _select_deciding_facts(engine_facts: Mapping[str, object]) -> dict[str, object]:
    """Return the facts for `digest_settings`, which are those that can change an answer.

    This leaves out the packed engine's instruction sets, the target's name in the handshake with a drafter worker, and
    the parts of the identity that the fingerprints in stored batches do not cover.
    """
    omitted_names = ["target_identity", TOKENIZER.fact, TEMPLATE.fact, DEFAULTS.fact]
    if engine_facts.get("engine") == "packed":
        omitted_names += ["kernels", "stage_kernels"]
    return {name: value for name, value in engine_facts.items() if name not in omitted_names}


def _list_identity_options(http: HttpOptions) -> dict[str, str]:
    """Return a text of the given options for each part of the identity that they change."""
    default_options = HttpOptions()
    options_by_part = {}
    for part in PARTS:
        names = [flag.removeprefix("--").replace("-", "_") for flag in part.flags]
        given_names = [name for name in names if getattr(http, name, None) != getattr(default_options, name, None)]
        if given_names:
            options_by_part[part.name] = " ".join(f"{name}={getattr(http, name)}" for name in given_names)
    return options_by_part


def endpoint_settings(
    http: HttpOptions, defaults: SamplingDefaults, engine_facts: Mapping[str, object]
) -> EndpointSettings:
    """Return the settings of the HTTP application.

    Its identity and its fingerprint follow `engine_facts`, which may change while the server runs, as they do when the
    target is split with another machine.
    """
    from dspark_spark.http.settings import EndpointSettings, digest_settings, fingerprint
    from dspark_spark.requests import router_protocol
    from dspark_spark.requests.llama_cpp_samplers import DEFAULT_REPEAT_LAST_N

    if http.repeat_penalty is not None and http.repetition_penalty is None:
        defaults = replace(defaults, repetition_window=DEFAULT_REPEAT_LAST_N)
    defaults = replace(defaults, logprobs_mode=http.logprobs_mode)
    changed_defaults: dict[str, object] = dict(defaults.changed())
    if http.reasoning_budget != HttpOptions().reasoning_budget:
        changed_defaults["reasoning_budget"] = http.reasoning_budget
    if http.default_chat_template_kwargs != HttpOptions().default_chat_template_kwargs:
        changed_defaults["default_chat_template_kwargs"] = http.default_chat_template_kwargs
    default_facts = {"defaults": changed_defaults} if changed_defaults else {}
    hashed_facts: dict[str, object] | None = None
    digest = ""

    def get_fingerprint() -> str:
        nonlocal hashed_facts, digest
        if engine_facts != hashed_facts:  # every chunk of a stream asks
            hashed_facts = dict(engine_facts)
            settings_digest = digest_settings({**_select_deciding_facts(hashed_facts), **default_facts})
            digest = fingerprint(__version__, ModelIdentity.answering(hashed_facts), settings_digest)
        return digest

    return EndpointSettings(
        http=http,
        version=__version__,
        system_fingerprint=get_fingerprint,
        identify_model=lambda: ModelIdentity.answering(engine_facts),
        identity_options=_list_identity_options(http),
        defaults=defaults,
        model_aliases=tuple(http.served_model_name or ())[1:],
        is_loopback=is_local(f"tcp://[{http.host}]" if ":" in http.host else f"tcp://{http.host}"),
        router_secret=os.environ.get(router_protocol.SECRET_VARIABLE),
        cluster_target=os.environ.get(router_protocol.TARGET_VARIABLE),
    )


def with_model_names(settings: EndpointSettings, endpoint: BoundEndpoint, served_name: str) -> EndpointSettings:
    """Return the settings with the names that a request's `model` may have."""
    from dspark.hub.spellings import list_spellings

    if not endpoint.checks_model_names:
        return replace(settings, checks_model_names=False)
    spellings = list_spellings(served_name)
    if endpoint.typed_target and not endpoint.http.served_model_name:
        spellings |= {endpoint.typed_target.casefold(), os.path.normpath(endpoint.typed_target).casefold()}
    return replace(settings, model_spellings=spellings)


def _complete_identity(spark: LoadedVerifier, settings: EndpointSettings) -> None:
    """Add the chat template and the generation defaults to the identity in a loaded server's facts."""
    from dspark.targets.identification import add_request_defaults

    template_variables = json.loads(settings.http.default_chat_template_kwargs)
    generation_defaults = {
        **settings.defaults.changed(),
        "reasoning_budget": settings.http.reasoning_budget,
        "suppress_tokens": spark.facts.get("suppress_tokens"),
    }
    identity = add_request_defaults(settings.identify_model(), spark.tokenizer, template_variables, generation_defaults)
    spark.facts.update(identity.as_facts())


def serve_endpoint(
    spark: LoadedVerifier, endpoint: BoundEndpoint, defaults: SamplingDefaults, tls: TlsFiles | None = None
) -> None:
    """Run the engine and the HTTP endpoint until a signal; the first drains, the second ends at once.

    Raises SystemExit, with status 1, after the engine has died, DeviceFailedError if its device has, and HungError if
    it hangs.
    """
    from dspark.app.serving import chat_advice
    from dspark_spark import ui
    from dspark_spark.engine.async_engine import EngineBridge
    from dspark_spark.http import build_app

    if not spark.tokenizer.has_chat_template:
        say(
            "warning: the model has no chat template, so dspark's chats continue your text, and other clients need "
            "/v1/completions; if it is a chat model, name its template with --chat-template-file"
        )
    name = endpoint.http.served_model_name[0] if endpoint.http.served_model_name else spark.model_name
    settings = endpoint_settings(endpoint.http, defaults, spark.facts)
    reasons_by_default = chat_advice.is_reasoning_default(settings, spark.tokenizer)
    advice = chat_advice.advise(
        spark.model_name, endpoint.http.generation_config, defaults, reasons_by_default=reasons_by_default
    )
    settings = with_model_names(replace(settings, chat_advice=advice, readout=spark.tokenizer.readout), endpoint, name)
    _complete_identity(spark, settings)
    facts = ChainMap(spark.group_facts, spark.facts)  # a live view: both change on a reload
    bridge = EngineBridge(spark.engine, name, facts)
    endpoint = replace(endpoint, on_drain=bridge.begin_drain)

    def make_app(tokenizer: ChatTokenizer) -> Starlette:
        app = build_app(bridge, tokenizer, spark.metrics, settings, spark.image_encoder)
        endpoint.extend_app(app, settings)
        return app

    app = make_app(spark.tokenizer)
    for warning in app.state.warnings:
        say(f"warning: {warning}")
    app.router.routes += ui.routes(
        bridge,
        spark.engine.trace,
        max_body_bytes=settings.max_body_bytes,
        page=endpoint.http.ui,
        takes_images=app.state.takes_images,
    )
    device = str(spark.facts["device"])
    spark.engine.on_idle = device_health.DeviceWatch(device).poll
    spark.engine.on_hang.append(prepare_exit)
    try:
        spark.engine.start(progress.read_deadline_s())
        if spark.watch is not None:
            spark.watch.start()
        if endpoint.waits_for_worker and spark.engine.link is not None and not spark.engine.link.wait_up(LINK_WAIT_S):
            reason = spark.engine.link.last_error or "none is listed or has joined"
            say(f"serving without a worker until there is one: {reason}")
        with certificates.watch_expiry(tls, spark.metrics.alarms), garbage.freeze_existing_objects():
            if endpoint.transport:
                app.state.with_chat_template = lambda template: make_app(spark.tokenizer.with_template(template))
                say(*endpoint.last_lines())
                endpoint.transport(app, bridge.is_alive, endpoint.begin_drain)
            else:
                listen(app, endpoint, name, bridge.is_alive, [advice.note] if advice.note else [])
    finally:
        with interrupts.ignored():
            if spark.watch is not None:
                spark.watch.stop()
            spark.engine.stop()
    if spark.engine.has_hung:
        raise HungError(f"{spark.engine.failure}: start the server again")
    if spark.engine.failure is not None:
        device_health.check(device)
        raise CommandFailedExit(f"the engine failed, start it again: {describe_error(spark.engine.failure)}")


def prepare_exit(error: HungError) -> None:
    """Tell the parent of a hang, and bound the clean-up, which may wait for a lock that the engine's thread holds."""
    link.report_stopping()
    timer = threading.Timer(HUNG_CLEAN_UP_S, logs.exit_at_once, (str(error), error.EXIT_STATUS))
    timer.daemon = True
    timer.start()


def listen(
    app: ASGIApp, endpoint: BoundEndpoint, model: str, is_alive: Callable[[], bool], notes: Sequence[str] = ()
) -> None:
    """Print the ready lines, and serve `app` on the endpoint's sockets until a signal."""
    from dspark_spark.http import EndpointServer
    from dspark_spark.http.connection import ConnectionLimits, choose_max_connections
    from dspark_spark.requests import router_protocol

    signalled = False

    def on_signal() -> None:
        nonlocal signalled
        signalled = True
        endpoint.begin_drain()

    def on_listening(port: int) -> None:
        http = replace(endpoint.http, port=port)
        bound_ips = [listener.getsockname()[0] for listener in endpoint.sockets]
        if endpoint.prints_ready_lines:
            last_lines = [*network_lines(http, bound_ips), *notes, *endpoint.last_lines()]
            announce(http, model, *last_lines, serves_embeddings=endpoint.serves_embeddings)
        report_ready(endpoint, port, model)

    max_connections = choose_max_connections(endpoint.http.max_requests)
    if max_connections < endpoint.http.max_requests:
        say(
            f"warning: the hard limit on open files allows only {max_connections} connections, which is below "
            f"--max-requests {endpoint.http.max_requests}; raise `ulimit -Hn`"
        )
    port = ports.bound_port(endpoint.sockets)
    ports.allow_restart(endpoint.sockets)
    try:
        # The server installs its own signal handlers. After a signal, later signals must not interrupt the clean-up.
        with interrupts.ignored(for_good=lambda: signalled):
            EndpointServer(
                app,
                endpoint.http.host,
                port,
                on_listening=on_listening,
                drain_s=endpoint.http.shutdown_timeout,
                is_alive=is_alive,
                on_signal=on_signal,
                interruption=endpoint.interruption,
                router_secret=os.environ.get(router_protocol.SECRET_VARIABLE),
                inherited_port=ports.read_inherited_port(),
                limits=ConnectionLimits(endpoint.http.client_timeout, max_connections=max_connections),
            ).run_with_watchdog(endpoint.sockets)
    except OSError as error:
        if error.errno != errno.EADDRINUSE:
            raise
        raise ports.port_in_use(endpoint.http.host, port) from None


def report_ready(endpoint: BoundEndpoint, port: int, model: str) -> None:
    """Tell the registry of servers, and then the parent, that the endpoint listens on `port`."""
    console.ignore_write_errors()
    endpoint.on_ready()
    link.send(link.ChildEvent.READY, url=local_url(endpoint.http.host, port), model=model)


def announce(http: HttpOptions, model: str, *last_lines: str, serves_embeddings: bool = False) -> None:
    """Print where the endpoint listens, with a warning if the --host name resolves to a loopback address."""
    from dspark_proto.transports.dialer import is_unexpectedly_loopback
    from dspark_proto.transports.endpoint import PLAIN_TCP, Address

    host = http.host
    address = str(Address(PLAIN_TCP, http.host, http.port))
    if host and is_unexpectedly_loopback(address, address):
        say(
            f"--host {host}: on this machine the name is a loopback address, and no other machine can connect: "
            "give the address of a network interface, or 0.0.0.0 for all of them"
        )
    lines = _embedding_ready_lines(http, model) if serves_embeddings else ready_lines(http, model)
    if has_key_from_variable(http):
        lines.append(f"  the API key:     the value of {KEY_VARIABLE}")
    say(*lines, *last_lines)


def network_lines(http: HttpOptions, bound_ips: Sequence[str]) -> list[str]:
    """Return the URLs for other devices and a warning if they need no key, or nothing for a server on loopback."""
    if access.are_loopback(bound_ips):
        return []
    lines = []
    if "0.0.0.0" in bound_ips:
        from dspark.app.pairing.network.discovery import local_addresses

        if urls := [f"http://{ip}:{http.port}" for ip in local_addresses()]:
            lines.append(f"  other devices:   {' or '.join(urls)}")
    if not (http.api_key or http.api_key_file):
        lines.append("warning: anyone who can reach this machine can use the server: set a key with --api-key-file")
    return lines


def local_url(host: str, port: int) -> str:
    """Return the URL at which this machine reaches a server that listens on `host`."""
    host = {"": "127.0.0.1", "0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host)  # `::` is bound for IPv6 only
    return f"http://{f'[{host}]' if ':' in host else host}:{port}"


def has_key_from_variable(http: HttpOptions) -> bool:
    """Return whether the only key in the options of an open endpoint is the value of `KEY_VARIABLE`."""
    return http.api_key == [os.environ.get(KEY_VARIABLE, "").strip()]


def key_file_for_clients(http: HttpOptions) -> Path | None:
    """Return the --api-key-file, unless it is a pipe, in which a client would find nothing or its own input."""
    return None if http.api_key_file is None or settings_files.is_transient(http.api_key_file) else http.api_key_file


def ready_lines(http: HttpOptions, model: str) -> list[str]:
    """Return the last lines of a start. Programs wait for the first, whose second word is the endpoint's URL."""
    url = local_url(http.host, http.port)
    script = Path(sys.executable).with_name("dspark")  # `make serve` runs it from an environment that is not active
    chat_command = ["dspark" if shutil.which("dspark") or not script.is_file() else _shorten_path(script), "chat"]
    if url != DEFAULT_URL:
        chat_command += ["--url", url]
    if key_file := key_file_for_clients(http):
        chat_command += ["--api-key-file", str(key_file)]
    elif http.api_key or http.api_key_file:
        chat_command += ["--api-key", "KEY"]
    return [
        f"ready: {url} (open it in a browser to chat)" if http.ui else f"ready: {url}",
        f"  in a terminal:   {packages.quote_command(chat_command)}",
        f"  OpenAI clients:  {url}/v1",
        f"  the model:       {model}",
    ]


def _embedding_ready_lines(http: HttpOptions, model: str) -> list[str]:
    url = local_url(http.host, http.port)
    return [f"ready: {url}", f"  OpenAI clients:  {url}/v1 (it generates no text)", f"  the model:       {model}"]


def _shorten_path(path: Path) -> str:
    return str(path.relative_to(Path.cwd()) if path.parent.parent.is_relative_to(Path.cwd()) else path)
