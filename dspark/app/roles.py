"""Start the roles: worker, Spark rank with its endpoint, or both on this machine.

Part of the composition root with `cli`: it imports a role only inside the function that runs it, after `prepare` has
set up the process.
"""

from __future__ import annotations

import errno
import json
import shlex
import shutil
import socket
import sys
import textwrap
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from dspark import __version__, certificates, device_health, garbage, logs
from dspark.api_keys import check_api_key, read_api_keys
from dspark.app import binding, cores, interrupts, llama_options, local_worker, ports
from dspark.app.options import DEFAULT_URL
from dspark.app.settings import Decoding, Drafting, Http, Link, Machine, WorkerHttp
from dspark.errors import UserError
from dspark.models.engines import register
from dspark.models.engines.engine import PACKED, ModelEngine, Options
from dspark.origins import origin_pattern

if TYPE_CHECKING:
    from starlette.types import ASGIApp

    from dspark.app.placement import Place
    from dspark.context_length import Context, Heads
    from dspark.models.files.source import Admit
    from dspark.pair import Pair
    from dspark.speculative import ResolvedDrafter
    from dspark_proto.transports import Security, TlsFiles
    from dspark_spark.build import Spark
    from dspark_spark.http.defaults import SamplingDefaults
    from dspark_workers.server import WorkerSettings


LINK_WAIT_S = 10.0


@dataclass(frozen=True, slots=True)
class Endpoint:
    """Where the HTTP endpoint will listen, and who may use it."""

    http: Http
    sockets: list[socket.socket]
    on_signal: Callable[[], None] = lambda: None


def open_endpoint(http: Http) -> Endpoint:
    """Take the endpoint's port; nothing listens there before `serve_endpoint`. Call it before anything is loaded.

    Raises UserError for a port that cannot be had, and for keys and origins that cannot be used.
    """
    if http.api_key_file is not None:
        read_api_keys(http.api_key_file, "--api-key-file")
    for key in http.api_key or ():
        check_api_key(key)
    origin_pattern(http.allowed_origins or ())
    return Endpoint(http, ports.take_port(http.host, http.port))


def say(*lines: str) -> None:
    """Lines of progress, at once and in one write: the log's thread may share the pipe."""
    print("".join(_fitted(line) + "\n" for line in lines), end="", flush=True)


def _fitted(line: str) -> str:
    """A terminal would break a long line inside a word. Programs, which read a pipe or JSON, get it whole."""
    printable, width = logs.printable(line), shutil.get_terminal_size().columns
    if printable != line or len(line) <= width or "\n" in line or not sys.stdout.isatty():
        return printable
    return textwrap.fill(line, width, subsequent_indent="  ", break_long_words=False, break_on_hyphens=False)


def prepare_machine(
    target: str,
    device: str,
    dtype: str,
    threads: int | None,
    slots: int,
    max_context: int,
    quantization: str = "none",
) -> Machine:
    """`prepare` for commands that offer only some of a machine's options. They time repeated prompts: no cache."""
    machine = Machine(target, device, dtype, threads, slots, max_context, quantization, enable_prefix_caching=False)
    return prepare(machine)


def prepare(machine: Machine) -> Machine:
    """Choose dtype and threads and set up this process for them. Before torch is imported."""
    chosen = cores.choose(machine.threads)
    cores.prepare(chosen)
    machine = replace(
        machine, dtype=cores.choose_dtype(machine.dtype, machine.device, machine.engine), threads=chosen.threads
    )
    register.candidates(binding.fill(Options, machine))  # options that exclude each other show before any download
    return machine


def check_device(device: str) -> None:
    """Raises UserError where torch cannot use `device`."""
    if device == "cpu":
        return
    import torch

    try:
        torch.empty(0, device=device)
    except (RuntimeError, AssertionError) as error:
        reason = str(error).splitlines()[0]
        remedy = "use --device cpu, or a torch build that has it; llama.cpp finds its GPUs without --device"
        raise UserError(f"--device {device}: {reason}: {remedy}") from None


def admission(machine: Machine, place: Place | None = None) -> Admit:
    """What the target of a prepared machine must pass before it is downloaded."""
    from dspark.admission import for_verifier

    def memory() -> float:
        from dspark import context_length

        check_device(machine.device)
        memories = place.memories(machine.device) if place else 1
        return context_length.free_memory(machine.device, steady=True) * memories

    return for_verifier(_verifier_options(machine, place), memory)


def _verifier_options(machine: Machine, place: Place | None) -> Options:
    return binding.fill(Options, machine, ranks=place.size if place else 1, role="verifier")


def open_engine(machine: Machine, place: Place | None = None) -> ModelEngine:
    """Open the target of a prepared machine, and choose its engine. May download; raises UserError."""
    from dspark.models.files.source import open_target

    source = open_target(machine.target, machine.digest_whole_files, admission(machine, place))
    return register.choose(source, _verifier_options(machine, place))


def open_pair(
    machine: Machine,
    speculative: str,
    log: Callable[[str], None] = say,
    *,
    place: Place | None = None,
    has_workers: bool | None = None,
) -> Pair:
    """`open_engine`, and the drafter that a --speculative-config names or leaves open."""
    from dspark.pair import find_pair
    from dspark.speculative import parse

    wanted = parse(speculative)
    return find_pair(machine.target, open_engine(machine, place), wanted, log, has_workers=has_workers)


def within_memory(machine: Machine, pair: Pair, speculative: str, place: Place | None = None, workers: int = 0) -> Pair:
    """The pair with copies in place of an MTP head that nobody has named and that local workers have no room for."""
    from dspark import context_length
    from dspark.speculative import SUFFIX, parse

    wanted, memories = parse(speculative), place.memories(machine.device) if place else 1
    if wanted.method or wanted.model or not (heads := _heads(machine, pair, workers * memories)).fixed_bytes:
        return pair
    check_device(machine.device)
    memory = context_length.free_memory(machine.device) * memories
    if context_length.has_room(pair.engine, heads, memory, machine.slots, machine.max_context):
        return pair
    say(
        "warning: drafts are copied from each request's own text instead, because the target leaves no room for the "
        f"MTP head ({heads.fixed_bytes / memories / context_length.GIB:.1f} GiB and its cache): give fewer --slots, "
        "run `dspark worker` elsewhere, or insist with --drafter mtp"
    )
    return replace(pair, speculative=wanted.model_copy(update={"method": SUFFIX}), drafter=None)


def _heads(machine: Machine, pair: Pair, count: int) -> Heads:
    """Of so many workers of this machine; nothing for other drafters."""
    from dspark import context_length
    from dspark.drafter_kinds.mtp import MtpSpec

    spec = pair.drafter and pair.drafter.config
    if not count or not isinstance(spec, MtpSpec):
        return context_length.NO_HEADS
    options = binding.fill(Options, llama_options.of_local_worker(machine))
    return context_length.heads_of(spec, pair.engine.description, options, count)


def with_context(machine: Machine, pair: Pair, place: Place | None = None, workers: int = 0) -> Machine:
    """A prepared machine with its context and its memory for saved prefixes chosen, if nobody has. Says what they are;
    raises UserError for wrong ones.

    workers: how many will run the drafter on the same device, with the same context.
    """
    from dspark import context_length

    own = pair.engine.description
    context_length.check(machine.max_context, own)
    model = _draft_model(machine, pair.drafter) if workers else None
    on_cpu = machine.device == "cpu"
    context = context_length.Context(machine.max_context, own.max_context)
    caches = machine.enable_prefix_caching and own.copies_prefixes
    saved = machine.prefix_cache_gib if caches and (own.saves_prefixes or own.saves_states) else 0.0
    # Workers and taps are not split: the one rank beside them must have room for all of them.
    memories = place.memories(machine.device) if place else 1
    heads, beside = _heads(machine, pair, workers * memories), [model] * workers * memories if model else []
    for_states = 0.0
    if saved is None and own.saves_states:
        weights = heads.fixed_bytes + sum(one.weight_bytes() for one in (pair.engine, *beside)) if on_cpu else 0
        for_states = context_length.states_gib(own, context_length.free_memory("cpu") - weights, machine.slots)
    offloads = pair.engine.gpus or (model and model.gpus and on_cpu)
    if saved is None and (machine.kv_cache_tokens or offloads or not on_cpu):
        saved = 0.0  # the user has bounded the cache; or a copy from the GPU would hold up all requests unasked
    if offloads:
        context = _offloaded_context(machine, pair, [model] * workers if model else [], heads, saved or for_states)
        machine = replace(machine, n_gpu_layers_draft=model.options.n_gpu_layers) if model else machine
    elif not machine.max_context or saved != 0:
        check_device(machine.device)
        tap_bytes = 2 * pair.drafter.config.tap_width * (memories if on_cpu else 1) if pair.drafter else 0
        tap_bytes *= 2 if caches else 1  # as many again are kept of requests that have ended
        host = context_length.free_memory("cpu") * (memories if on_cpu else 1)
        if saved:
            context_length.check_saved(saved, host - (pair.engine.weight_bytes() if on_cpu else 0))
            host -= int(saved * context_length.GIB)
        if not machine.max_context:
            left = host - for_states * context_length.GIB
            context = context_length.of_target(
                pair.engine,
                left if on_cpu else context_length.free_memory(machine.device) * memories,
                slots=machine.slots,
                kv_cache_tokens=machine.kv_cache_tokens,
                beside=beside,
                heads=heads,
                tap_bytes=tap_bytes,
                host_memory=None if on_cpu else left,
            )
        if saved is None:
            left = host - heads.bytes_with(machine.slots, context.tokens)
            saved = context_length.saved_gib([pair.engine, *beside], left, machine.slots, context.tokens, tap_bytes)
    context_length.check_caches([pair.engine, *beside], machine.slots, context.tokens)
    saved = max(saved or 0.0, for_states)
    say(str(context))
    if saved:
        say(f"up to {saved:g} GiB of memory keep cached prefixes beyond the slots (--prefix-cache-gib)")
    return replace(machine, max_context=context.tokens, prefix_cache_gib=saved)


def _offloaded_context(
    machine: Machine, pair: Pair, beside: list[ModelEngine], heads: Heads, saved_gib: float
) -> Context:
    """Where llama.cpp uses GPUs. This also settles, in each engine's options, how many layers `auto` means."""
    from dspark import context_length

    host = context_length.free_memory("cpu")
    context_length.check_saved(saved_gib if machine.prefix_cache_gib else 0.0, host)
    return context_length.of_offloaded(
        pair.engine,
        host - saved_gib * context_length.GIB,
        slots=machine.slots,
        wanted=machine.max_context,
        kv_cache_tokens=machine.kv_cache_tokens,
        beside=beside,
        heads=heads,
        tap_bytes=4 * pair.drafter.config.tap_width if pair.drafter else 0,
    )


def _draft_model(machine: Machine, drafter: ResolvedDrafter | None) -> ModelEngine | None:
    """The engine that a worker of this machine takes for a draft model; None for other drafters. Raises UserError."""
    from dspark.drafter_kinds.draft_model import ModelSpec

    spec = drafter and drafter.config
    options = binding.fill(Options, llama_options.of_local_worker(machine))
    return spec.engine(options) if isinstance(spec, ModelSpec) else None


def announce_loading(machine: Machine, engine: ModelEngine) -> None:
    """Say what will compute the target, and how."""
    from dspark.models.engines.offload import whereabouts

    how = f"--engine {engine.name}, {engine.dtype}, {whereabouts(engine)}, {machine.threads} threads"
    how += "" if machine.quantization == "none" else f", --quantization {machine.quantization}"
    say(f"loading the target {machine.target!r} ({how})")
    if machine.enable_prefix_caching and not engine.description.copies_prefixes:
        say(f"no prefix is cached, since the engine {engine.name} cannot copy one of this target")
    elif machine.enable_prefix_caching and not engine.description.saves_prefixes:
        say(f"prefixes are cached in the slots only, since the engine {engine.name} cannot save one of this target")


def mention_gpu(machine: Machine, engine: ModelEngine | None = None) -> None:
    """Say so if a role computes on the CPU beside a GPU. engine: the target's; a worker has none yet."""
    from dspark.app.unused_gpu import remark

    if line := remark(machine, engine):
        say(line)


def typed_defaults(override: str) -> dict[str, object]:
    """The fields of --override-generation-config. Raises UserError."""
    from dspark_spark.http import defaults

    option = "--override-generation-config"
    try:
        typed = json.loads(override)
    except ValueError as error:
        raise UserError(f'{option}: {error}: give a JSON object such as {{"temperature": 0.5}}') from None
    if not isinstance(typed, dict):
        raise UserError(f'{option}: give a JSON object such as {{"temperature": 0.5}}')
    defaults.check_names(typed, option)
    defaults.read_defaults(typed, option)
    return typed


def read_sampling_defaults(target: str, generation_config: str, override: str) -> SamplingDefaults:
    """What requests get that leave sampling parameters out. Raises UserError for a wrong file or value."""
    from dspark.models.files.generation_config import generation_config as recommended
    from dspark_spark.http import defaults

    typed, config = typed_defaults(override), recommended(generation_config, target)
    return defaults.read_defaults({**config, **typed}, f"--generation-config {generation_config}")


def check_sampling_options(generation_config: str, override: str) -> None:
    """As far as that needs no target, whose download takes long. Raises UserError."""
    read_sampling_defaults("", "vllm" if generation_config == "auto" else generation_config, override)


def sampling_defaults(target: str, generation_config: str, override: str) -> SamplingDefaults:
    """`read_sampling_defaults`, said in one line."""
    chosen = read_sampling_defaults(target, generation_config, override)
    changed = ", ".join(f"{name} {value}" for name, value in chosen.changed().items())
    say(f"requests that name no sampling parameters get: {changed or 'the defaults of the API'}")
    return chosen


def resolve_drafter(target: str, speculative: str) -> ResolvedDrafter | None:
    """The drafter that a --speculative-config names, checked against the target; None where no worker is needed."""
    return open_pair(Machine(target, dtype=PACKED), speculative, lambda line: None).drafter


@contextmanager
def one_local_worker(
    machine: Machine, speculative: str, *, restart: bool, log: Callable[[str], None] = say, copy: bool = True
) -> Iterator[local_worker.LocalWorker | None]:
    """A worker process for the block's duration; None when speculation is off."""
    pair = open_pair(machine, speculative, log)
    with local_workers(machine, pair, 1, Drafting(copy=copy), restart=restart, log=log) as workers:
        yield workers[0] if workers else None


@contextmanager
def local_workers(
    machine: Machine,
    pair: Pair,
    count: int,
    drafting: Drafting | None = None,
    *,
    restart: bool,
    log: Callable[[str], None] = say,
    scheme: str = "plain+tcp",
) -> Iterator[list[local_worker.LocalWorker]]:
    """`count` worker processes for the block's duration; none when speculation is off or has no drafter.

    scheme: TCP by default, so that a benchmark can put a relay in between.
    """
    from dspark.drafter_kinds.register import kind_of

    check_device(machine.device)
    if (resolved := pair.drafter) is None:
        if not pair.speculative.enabled:
            log("speculation is off (num_speculative_tokens 0): no drafter is loaded")
        elif pair.speculative.copies_only:
            log("copies need no drafter: no worker is started")
        yield []
        return
    # Both raise for a drafter that no worker of ours can load.
    if _draft_model(machine, resolved) is None:
        kind_of(str(resolved.directory)).sizes(resolved.directory)
    drafting = drafting or Drafting()
    if not resolved.in_passes and resolved.depth > resolved.config.usual_depth:
        drafting = replace(drafting, draft_block_size=drafting.draft_block_size or resolved.depth)
    own = llama_options.of_local_worker(machine)
    arguments = binding.arguments(own, drafting, without=Machine.TARGET_ONLY + Machine.DRAFT_ONLY)
    arguments += ["--drafter", str(resolved.directory), *logs.child_arguments()]
    names = ["worker"] if count == 1 else [f"worker {number}" for number in range(1, count + 1)]
    workers = [
        local_worker.LocalWorker(arguments, restart=restart, log=log, name=name, scheme=scheme) for name in names
    ]
    log("starting the drafter worker" + (" in its own process" if count == 1 else f"s, {count} processes"))
    try:
        for worker in workers:
            worker.start()
        yield workers
    finally:
        with interrupts.ignored():
            local_worker.stop_all(workers)


def check_key_sets(link: Link) -> None:
    """Raises UserError for a set of CURVE or TLS files that is incomplete."""
    curve = (link.curve_secret_key, link.curve_clients or link.curve_server_key)
    tls = (link.tls_ca, link.tls_certificate, link.tls_key)
    if any(curve) and not all(curve):
        raise UserError("--curve-*: give both the secret key and the file of public keys")
    if any(tls) and not all(tls):
        raise UserError("--tls-*: give all of --tls-ca, --tls-certificate and --tls-key")


def link_security(link: Link) -> Security:
    """What protects the link: a shared secret, CURVE (secret key, peers' public keys), TLS (CA, certificate, key).

    Raises UserError for a set that is incomplete, and for a file that cannot be used.
    """
    from dspark_proto.transports import CurveFiles, Security, TlsFiles
    from dspark_proto.transports.security import read_secret

    check_key_sets(link)
    secret, secret_key, peers = link.secret_file, link.curve_secret_key, link.curve_clients or link.curve_server_key
    ca, certificate, key = link.tls_ca, link.tls_certificate, link.tls_key
    if secret:
        _readable("--secret-file", read_secret, secret)
    if secret_key and peers:
        from dspark_proto.transports.curve import read_public_keys, read_secret_key

        _readable("--curve-secret-key", read_secret_key, secret_key)
        _readable("--curve-clients" if link.curve_clients else "--curve-server-key", read_public_keys, peers)
        if not link.curve_clients and (count := len(read_public_keys(peers))) > 1:
            raise UserError(f"--curve-server-key {peers}: holds {count} keys: give the worker's public key alone")
    tls = TlsFiles(ca, certificate, key) if ca and certificate and key else None
    if tls:
        _check_tls(tls)
    return Security(
        psk_file=secret,
        curve=CurveFiles(secret_key, peers) if secret_key and peers else None,
        tls=tls,
    )


def _check_tls(files: TlsFiles) -> None:
    from dspark_proto.transports import TransportError
    from dspark_proto.transports.tls import client_context

    try:
        client_context(files)
    except TransportError as error:
        options = {f"{files.key}:": "--tls-key", f"{files.ca}:": "--tls-ca"}
        option = next((flag for start, flag in options.items() if str(error).startswith(start)), "--tls-certificate")
        raise UserError(f"{option} {error}") from None


def _readable(option: str, read: Callable[[Path], object], path: Path) -> None:
    from dspark_proto.transports import TransportError

    try:
        read(path)
    except TransportError as error:
        raise UserError(f"{option} {error}") from None


def worker_settings(
    machine: Machine,
    drafting: Drafting,
    link: Link,
    http: WorkerHttp,
    drafter: Path | None,
    listen: str,
    parent_pid: int | None,
) -> WorkerSettings:
    """Raises UserError for keys or a device that cannot be used."""
    security = link_security(link)
    check_device(machine.device)
    from dspark_workers.server import WorkerSettings

    return binding.fill(
        WorkerSettings,
        machine,
        drafting,
        link,
        http,
        endpoint=listen,
        drafter=drafter,
        length=machine.max_context,
        security=security,
        parent_pid=parent_pid,
        engine_options=binding.fill(Options, machine),
    )


def run_worker(settings: WorkerSettings) -> None:
    """Serve drafts until SIGTERM."""
    from dspark_workers.server import serve

    serve(settings, lambda endpoint: say(f"{local_worker.READY_PREFIX}{endpoint}"))


def load_spark(
    machine: Machine, decoding: Decoding, link: Link | None = None, pair: Pair | None = None, **others: object
) -> Spark:
    """Load the target and connect the workers (each comes up by itself once it answers).

    pair: where the caller has opened it. others: further fields of `SparkSettings`, such as `worker` or `workers_file`.
    """
    from dspark_spark.build import SparkSettings, build
    from dspark_spark.engine.engine import EngineSettings

    check_device(machine.device)
    has_workers = bool(others.get("worker") or others.get("workers_file"))
    pair = pair or open_pair(machine, decoding.speculative, lambda line: None, has_workers=has_workers)
    machine = machine if machine.max_context else with_context(machine, pair)
    others["engine"] = binding.fill(EngineSettings, machine, decoding, request_groups=decoding.request_groups.number)
    return build(pair, binding.fill(SparkSettings, decoding, link or Link(), **others))


def build_spark(
    machine: Machine, speculative: str, worker: str | Sequence[str] | None, deadline_ms: int, **others: object
) -> Spark:
    """`load_spark` at a fixed depth, as proofs and benchmarks need it."""
    decoding = Decoding(speculative, deadline_ms, adaptive_depth=False)
    return load_spark(machine, decoding, Link(), None, worker=worker, **others)


def serve_endpoint(spark: Spark, endpoint: Endpoint, defaults: SamplingDefaults, tls: TlsFiles | None = None) -> None:
    """Run the engine and the HTTP endpoint until a signal; the first drains, the second ends at once.

    Raises SystemExit, with status 1, after the engine has died, and DeviceFailedError if its device has.
    """
    from dspark_spark import ui
    from dspark_spark.engine.async_engine import EngineBridge
    from dspark_spark.http import EndpointSettings, build_app, fingerprint

    if not spark.tokenizer.has_chat_template:
        say(
            "warning: the model has no chat template, so only /v1/completions works; "
            "if it is a chat model, put its tokenizer_config.json or chat_template.jinja beside its weights"
        )
    changed = defaults.changed()
    name, *aliases = endpoint.http.served_model_name or [spark.model_name]
    settings = binding.fill(
        EndpointSettings,
        endpoint.http,
        version=__version__,
        system_fingerprint=fingerprint(__version__, spark.facts | ({"defaults": changed} if changed else {})),
        defaults=defaults,
        model_aliases=tuple(aliases),
    )
    bridge = EngineBridge(spark.engine, name, spark.facts | spark.group_facts)
    app = build_app(bridge, spark.tokenizer, spark.metrics, settings)
    app.router.routes += ui.routes(bridge, spark.tokenizer, spark.engine.trace, page=endpoint.http.ui)
    device = str(spark.facts["device"])
    spark.engine.on_idle = device_health.DeviceWatch(device).look
    try:
        spark.engine.start()
        if spark.watch is not None:
            spark.watch.start()
        if spark.engine.link is not None and not spark.engine.link.wait_up(LINK_WAIT_S):
            why = spark.engine.link.last_error or "no worker is listed"
            say(f"the drafter worker does not answer yet (target-only until it does): {why}")
        with certificates.watched(tls, spark.metrics.alarms), garbage.only_new_objects():
            _listen(app, endpoint, name, bridge.is_alive)
    finally:
        with interrupts.ignored():
            if spark.watch is not None:
                spark.watch.stop()
            spark.engine.stop()
    if spark.engine.failure is not None:
        device_health.check(device)
        raise SystemExit(f"dspark: the engine failed, start it again: {spark.engine.failure!r}")


def _listen(app: ASGIApp, endpoint: Endpoint, model: str, is_alive: Callable[[], bool]) -> None:
    from dspark_spark.http import serve
    from dspark_spark.http.connection import ConnectionLimits

    signalled = False

    def on_signal() -> None:
        nonlocal signalled
        signalled = True
        endpoint.on_signal()

    port = ports.number(endpoint.sockets)
    ports.allow_restart(endpoint.sockets)
    try:
        # The server has a rule of its own for signals. After one of them, only the clean-up follows.
        with interrupts.ignored(for_good=lambda: signalled):
            serve(
                app,
                endpoint.http.host,
                port,
                sockets=endpoint.sockets,
                on_listening=lambda port: announce(replace(endpoint.http, port=port), model),
                is_alive=is_alive,
                on_signal=on_signal,
                limits=ConnectionLimits(endpoint.http.client_timeout),
            )
    except OSError as error:
        if error.errno != errno.EADDRINUSE:
            raise
        raise ports.port_in_use(endpoint.http.host, port) from None


def announce(http: Http, model: str) -> None:
    """Say where the endpoint listens, and before that whether no other machine reaches it although a name was given."""
    from dspark_proto.transports.dialer import hides
    from dspark_proto.transports.endpoint import PLAIN_TCP, Address

    host, address = http.host, str(Address(PLAIN_TCP, http.host, http.port))
    if host and hides(address, address):
        say(
            f"--host {host}: on this machine the name is a loopback address, and no other machine can connect: "
            "give the address of a network interface, or 0.0.0.0 for all of them"
        )
    say(*ready_lines(http, model))


def ready_lines(http: Http, model: str) -> list[str]:
    """They end the start. Programs wait for the first, whose second word is the endpoint's URL."""
    host = "127.0.0.1" if http.host in ("0.0.0.0", "::", "") else http.host
    url = f"http://{f'[{host}]' if ':' in host else host}:{http.port}"
    script = Path(sys.executable).with_name("dspark")  # `make serve` runs it from an environment that is not active
    words = ["dspark" if shutil.which("dspark") or not script.is_file() else _short(script), "chat"]
    words += ["--url", url] * (url != DEFAULT_URL)
    words += (
        ["--api-key-file", str(http.api_key_file)] if http.api_key_file else ["--api-key", "KEY"] * bool(http.api_key)
    )
    return [
        f"ready: {url}" + " (open it in a browser to chat)" * http.ui,
        f"  in a terminal:   {shlex.join(words)}",
        f"  OpenAI clients:  {url}/v1",
        f"  the model:       {model}",
    ]


def _short(path: Path) -> str:
    return str(path.relative_to(Path.cwd()) if path.parent.parent.is_relative_to(Path.cwd()) else path)
