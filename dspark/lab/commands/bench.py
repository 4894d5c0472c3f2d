"""The subcommands of `dspark bench` that measure one machine: in this process, with a worker, or with servers."""

from __future__ import annotations

import json
import os
from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer
from typer.models import OptionInfo

from dspark.app import console
from dspark.app.options.common import (
    DEFAULT_SPECULATIVE,
    Device,
    Dtype,
    Json,
    KvCacheDtype,
    PromptLookup,
    Quantization,
    Speculative,
    Target,
    Threads,
)
from dspark.app.serving import process_setup, standalone
from dspark.lab.commands.serving_bench import (
    AdaptiveDepth,
    bench_features,
    bench_load,
    bench_prefixes,
    progress,
    split_options,
)
from dspark.process.signals import exit_on_signals
from dspark.random_models.published_sizes import MODELS


def register(app: typer.Typer) -> None:
    """Add the commands."""
    app.command("spec")(bench_spec)
    app.command("report")(bench_report)
    app.command("step")(bench_step)
    app.command("random-model")(bench_random_model)
    app.command("deepseek-v4")(bench_deepseek_v4)
    app.command("features")(bench_features)
    app.command("prefixes")(bench_prefixes)
    app.command("load")(bench_load)
    app.command("rows")(bench_rows)
    app.command("wire")(bench_wire)
    app.command("overlap")(bench_overlap)
    app.command("acceptance")(bench_acceptance)


class PromptSet(StrEnum):
    """Names of `dspark.training.held_out.PROMPT_SETS`."""

    SELF = "self"
    PEOPLE = "people"
    CODE = "code"
    EDIT = "edit"
    FOREIGN = "foreign"
    THOUGHTS = "thoughts"


Cases = Annotated[
    list[str] | None,
    typer.Option(
        help="A case to measure; repeat it for more. Its name gives the set of prompts, the requests at once and "
        "the temperature, as in people_16_t0, code_t0.7 or t1, or a prompt's length, as in prefill_1000. In `spec`, "
        "behind_7000 asks after a chat of that many tokens, and about_7000 asks about that chat. "
        "json_t0 asks for short JSON under a schema. With chat in place of the temperature, as in foreign_chat, "
        "requests sample as dspark's own chats do. agent_2000_300 reads 2000 tokens of source code and writes 300."
    ),
]
Prompts = Annotated[
    PromptSet,
    typer.Option(
        help="The prompts: 'self' are held out from the drafter's corpus, 'people' are chat questions, 'code' ask for "
        "new code, 'edit' ask to change a given text, 'foreign' are in Chinese and Hindi, and 'thoughts' let the model "
        "reason."
    ),
]
_LinkMs = Annotated[
    str,
    typer.Option(
        help="Also measure remote workers, with and without work ahead, at these round trips in ms: 0,1,5. "
        "With --joined, 10@30 also limits the link to 30 Mbit/s."
    ),
]
_Joined = Annotated[
    bool,
    typer.Option(
        "--joined", help="With --link-ms: instead compare `dspark serve` with and without a machine that has joined."
    ),
]
_Against = Annotated[
    Path | None,
    typer.Option(
        help="Compare this build with another one instead, both with drafts: give its executable `dspark`, or an "
        "environment or a checkout that has one."
    ),
]
_Requests = Annotated[
    Path | None,
    typer.Option(
        help="Find the fastest way to draft for this file of requests instead, which is read as by `dspark train "
        "--prompts`. It compares no drafts, today's choice and each --drafter, with and without --remember-answers."
    ),
]
_Drafters = Annotated[
    list[str] | None,
    typer.Option(
        "--drafter",
        help="With --requests: a drafter to compare, by its path or name, or as the JSON of a --speculative-config. "
        "Repeat it for more.",
    ),
]
ANSWER_TOKENS = 128
CONTEXT_TOKENS = 1024
LOGGED_ANSWER_TOKENS = 1024
MAX_MBIT_PER_S = 1_000_000
LONGEST_DELAY_MS = 500


def repetitions_option(help_text: str, minimum: int = 1) -> OptionInfo:
    """Return the option `--turns`, which also has the name `--repetitions` that the other benchmarks use."""
    option: OptionInfo = typer.Option("--turns", "--repetitions", min=minimum, help=help_text)
    return option


def _parse_links(text: str) -> list[tuple[int, float]]:
    """Return each link's rate in Mbit/s, which is 0 without a limit, and its round trip in milliseconds."""
    links = []
    for word in text.split(",") if text else ():
        delay, _, rate = word.partition("@")
        try:
            links.append((int(rate or 0), float(delay)))
        except ValueError:
            links.append((0, -1.0))
    if not all(
        0 <= mbit_per_s <= MAX_MBIT_PER_S and 0 <= delay_ms <= LONGEST_DELAY_MS for mbit_per_s, delay_ms in links
    ):
        remedy = f"give numbers from 0 to {LONGEST_DELAY_MS}, such as 0,1,5, or 10@30 for 10 ms at 30 Mbit/s"
        raise typer.BadParameter(remedy, param_hint="--link-ms")
    return list(dict.fromkeys(links))


def _check_arms(speculative: str, *, has_delays: bool, joined: bool, against: bool, whole_text: bool) -> None:
    from dspark.startup.speculative import parse

    if against and has_delays:
        raise typer.BadParameter("two builds are compared with local drafters: leave it out", param_hint="--link-ms")
    if joined and (whole_text or not has_delays):
        raise typer.BadParameter("it needs --link-ms, such as 1,100, and no --whole-text", param_hint="--joined")
    if whole_text and (against or parse(speculative).is_prompt_lookup):
        raise typer.BadParameter("it needs a drafter in a worker, and no --against", param_hint="--whole-text")
    if not parse(speculative).enabled and not against:
        raise typer.BadParameter("without a drafter there is nothing to compare")


def _changed_options(values: dict[str, tuple[object, object]]) -> list[str]:
    """Return the words for those options, each with its value and its default, that differ from the default."""
    return [word for option, (value, default) in values.items() if value != default for word in (option, str(value))]


def bench_spec(
    target: Target = "embedded",
    speculative: Speculative = DEFAULT_SPECULATIVE,
    requests: _Requests = None,
    drafters: _Drafters = None,
    device: Device = "cpu",
    dtype: Dtype = "auto",
    quantization: Quantization = "none",
    threads: Threads = None,
    prompts: Annotated[int, typer.Option(min=1, help="How many of the held-out prompts to use.")] = 24,
    prompt_set: Prompts = PromptSet.SELF,
    case: Cases = None,
    repetitions: Annotated[
        int, repetitions_option("How often to measure a case with several requests or a long prompt.")
    ] = 3,
    link_ms: _LinkMs = "",
    joined: _Joined = False,
    plot: Annotated[
        Path | None, typer.Option(help="With --joined: draw two rounds on both machines, as .svg or .png.")
    ] = None,
    against: _Against = None,
    whole_text: Annotated[
        bool, typer.Option("--whole-text", help="Also measure a server whose drafter reads the whole text.")
    ] = False,
    max_tokens: Annotated[
        int | None,
        typer.Option(
            min=8,
            show_default=f"{ANSWER_TOKENS}, or {LOGGED_ANSWER_TOKENS} with --requests",
            help="The maximum tokens of each answer.",
        ),
    ] = None,
    max_context: Annotated[
        int | None,
        typer.Option(
            min=16,
            max=131072,
            show_default=f"{CONTEXT_TOKENS}, or the model's own with --requests",
            help="The context length: the maximum tokens of prompt plus answer.",
        ),
    ] = None,
    copy: PromptLookup = True,
    adaptive_depth: AdaptiveDepth = True,
    serve_args: Annotated[str, typer.Option(help="More options for `dspark serve` and `spark`, in one string.")] = "",
    as_json: Json = False,
) -> None:
    """Compare decoding with and without drafts on one server, through HTTP, by default at T = 0 and 1.

    With --requests, compare several drafters on your own requests, and print the command that serves the fastest.
    """
    from dspark.lab.bench import against as two_builds
    from dspark.lab.bench import joined as two_machines
    from dspark.lab.bench import speculation, speculation_report
    from dspark.lab.bench.cases import named_case
    from dspark.lab.two_hosts import Cable
    from dspark.reports import plots

    if requests is not None:
        from dspark.lab.bench import traffic, traffic_report

        if any((case, link_ms, joined, plot, against, whole_text, prompt_set is not PromptSet.SELF)):
            others = "--case, --prompt-set, --link-ms, --joined, --plot, --against and --whole-text"
            raise typer.BadParameter(f"it is a comparison of its own: leave out {others}", param_hint="--requests")
        values: dict[str, tuple[object, object]] = {
            "--device": (device, "cpu"),
            "--dtype": (dtype, "auto"),
            "--quantization": (quantization, "none"),
            "--threads": (threads, None),
        }
        arguments = _changed_options(values)
        arguments += [] if copy else ["--no-prompt-lookup"]
        arguments += [] if adaptive_depth else ["--fixed-depth"]
        traffic_options = traffic.TrafficOptions(
            target,
            requests,
            speculative,
            drafters or (),
            prompts,
            max_tokens or LOGGED_ANSWER_TOKENS,
            max_context or 0,
            [*arguments, *split_options(serve_args, "--serve-args")],
        )
        result = traffic.run(traffic_options, progress)
        typer.echo(json.dumps(result, indent=1) if as_json else traffic_report.as_table(result))
        return
    if drafters:
        remedy = "it needs --requests; on the built-in prompts, name one drafter in --speculative-config"
        raise typer.BadParameter(remedy, param_hint="--drafter")
    cases = [named_case(name) for name in dict.fromkeys(case or ())]
    links = _parse_links(link_ms)
    delays_ms = [delay_ms for _, delay_ms in links]
    if not joined and (plot or any(mbit_per_s for mbit_per_s, _ in links)):
        raise typer.BadParameter("--plot, and a rate in --link-ms, need --joined")
    if plot:
        plots.check_output(plot, "--plot")
    _check_arms(speculative, has_delays=bool(delays_ms), joined=joined, against=bool(against), whole_text=whole_text)
    every_role = ["--device", device, "--dtype", dtype, "--copy" if copy else "--no-copy"]
    depth = "--adaptive-depth" if adaptive_depth else "--fixed-depth"
    options = speculation.BenchOptions(
        target,
        speculative,
        prompts,
        max_tokens or ANSWER_TOKENS,
        prompt_set.value,
        cases or speculation.CASES,
        repetitions,
        max_context or CONTEXT_TOKENS,
        arguments=[*every_role, "--quantization", quantization, depth, *split_options(serve_args, "--serve-args")],
        local_arguments=["--threads", str(threads)] if threads else [],
        delays_ms=delays_ms,
        worker_arguments=[*every_role, *([] if adaptive_depth else ["--stop-below", "0"])],
        whole_text=whole_text,
    )
    if against:
        result = two_builds.run(options, two_builds.other_build(against), progress)
        as_table = two_builds.as_table
    elif joined:
        result = two_machines.run(options, [Cable(*link) for link in links], progress)
        as_table = two_machines.as_table
    else:
        result = speculation.run(options, progress)
        as_table = speculation_report.as_table
    typer.echo(json.dumps(result, indent=1) if as_json else as_table(result))
    if plot:
        two_machines.draw(result, plot)


def bench_report(
    output: Annotated[Path, typer.Option(help="The page to write, in Markdown.")] = Path("dspark-report.md"),
    target: Annotated[
        str | None,
        typer.Option(
            help="Measure the gain of drafts with this model, in place of the default one. Also check that it runs "
            "correctly on each engine and instruction set, which takes extra time. A failed check gives exit status 1."
        ),
    ] = None,
    seconds: Annotated[
        float,
        typer.Option(
            min=1, max=3600, help="About how long to measure. With --device, all checks end within twice this time."
        ),
    ] = 300,
    device: Annotated[
        str,
        typer.Option(
            help="Check a GPU instead of measuring the CPU: 'auto', 'cuda', 'metal', 'rocm' or 'vulkan', or one GPU "
            "such as 'cuda:1'. --target is then the model that is served. The exit status is 1 if a check fails, if "
            "none passes, or if the time runs out."
        ),
    ] = "cpu",
) -> None:
    """Write a report on this machine's speed, to attach to an issue. It holds none of your text, paths or names."""
    from dspark.lab.bench import device_report, machine_report

    if not output.parent.is_dir() or output.is_dir() or not os.access(output.parent, os.W_OK):
        raise typer.BadParameter("name a file in a directory that can be written", param_hint="--output")
    if device != "cpu":
        checked = device_report.DeviceReport(device, target, 2 * seconds)
        try:
            with exit_on_signals():
                checked.run(output, progress)
        except KeyboardInterrupt:
            if checked.is_saved:
                progress(f"stopped; {output} has the results so far")
            raise
        page = checked.as_page()
        has_failed = not checked.has_passed
    else:
        with exit_on_signals():
            report = machine_report.run(target, seconds, progress)
        page = report.as_page()
        output.write_text(page, "utf-8")
        has_failed = report.has_failed
    typer.echo(f"{page}\nwrote {output}; nothing was sent")
    if has_failed:
        raise typer.Exit(1)


_MAX_PASS_TOKENS = 4096


def _token_counts(text: str, option: str, largest: int = 1 << 24) -> list[int]:
    """Parse an option's list of numbers of tokens."""
    try:
        counts = [int(part) for part in text.split(",")]
    except ValueError:
        counts = []
    if not counts or not 1 <= min(counts) <= max(counts) <= largest:
        raise typer.BadParameter(f"give numbers from 1 to {largest}, separated by commas", param_hint=option)
    return counts


def bench_step(
    target: Target = "embedded",
    dtype: Dtype = "auto",
    quantization: Quantization = "none",
    kv_cache_dtype: KvCacheDtype = "auto",
    threads: Threads = None,
    context: Annotated[int, typer.Option(min=1, help="How many tokens are in the KV cache before each pass.")] = 64,
    repetitions: Annotated[int, repetitions_option("How often to measure; the result is the median.")] = 40,
    mtp: Annotated[
        bool,
        typer.Option("--mtp", help="Instead, time a round of drafts by the MTP head against a decode step."),
    ] = False,
    mtp_drafts: Annotated[int, typer.Option(min=1, max=8, help="With --mtp: the drafts of each round.")] = 3,
    draft_shortlist: Annotated[
        int | None, typer.Option(min=0, help="With --mtp: as for `dspark worker`.", show_default=False)
    ] = None,
    slowed: Annotated[
        bool, typer.Option("--slowed", help="Time passes on two threads, one of them at half its speed, instead.")
    ] = False,
    contexts: Annotated[
        str | None,
        typer.Option(help="Instead, time passes and attention after each of these numbers of tokens: 4096,16384."),
    ] = None,
    rows: Annotated[str, typer.Option(help="With --contexts: the numbers of tokens in the passes.")] = "1,4",
    prefill_tokens: Annotated[
        int,
        typer.Option(min=0, max=_MAX_PASS_TOKENS, help="With --contexts: the size of a prefill chunk, or 0 for none."),
    ] = 64,
    against: Annotated[
        Path | None,
        typer.Option(help="With --contexts: also time the passes of another build, given as for `bench spec`."),
    ] = None,
    as_json: Json = False,
) -> None:
    """Time the target's passes from packed weights by batch size, beside a plain read of the weights."""
    if contexts is None and against:
        raise typer.BadParameter("it needs --contexts, such as --contexts 64", param_hint="--against")
    if contexts is not None:
        if mtp or slowed:
            raise typer.BadParameter("it goes with neither --mtp nor --slowed", param_hint="--contexts")
        lengths = _token_counts(contexts, "--contexts")
        row_counts = _token_counts(rows, "--rows", _MAX_PASS_TOKENS)
        from dspark.lab.bench import step_sweep
        from dspark.lab.bench.against import other_build
        from dspark.lab.bench.timed_passes import Setup

        positions = max(lengths) + max(*row_counts, prefill_tokens)
        setup = Setup(target, dtype, quantization, kv_cache_dtype, threads, positions)
        passes = step_sweep.passes_of(lengths, row_counts, prefill_tokens)
        sweep = step_sweep.run(setup, passes, repetitions, other_build(against) if against else None)
        typer.echo(json.dumps(sweep, indent=1) if as_json else step_sweep.as_table(sweep))
        return
    machine = standalone.prepare_options(target, "cpu", dtype, threads, 1, 16, quantization)
    from dspark.drafters.kind import LoadSettings
    from dspark.lab.bench import mtp_round, step
    from dspark.lab.bench.perplexity import OWN_TEXT
    from dspark.targets.loading import load_for_serving
    from dspark.targets.outline import SourceOutline
    from dspark.targets.source import open_target

    source = open_target(target)
    max_positions = mtp_round.positions(context, repetitions, mtp_drafts) if mtp else context + max(step.ROWS)
    text = source.tokenizer().encode(OWN_TEXT.read_text("utf-8"))
    model, _ = load_for_serving(
        source,
        device="cpu",
        dtype=machine.dtype,
        quantization=quantization,
        kv_cache_dtype=kv_cache_dtype,
        max_positions=max_positions,
    )
    if mtp:
        loading = LoadSettings("cpu", machine.dtype, 1, max_positions, stop_below=0.0, shortlist=draft_shortlist)
        result = mtp_round.run(
            model, target, SourceOutline(source, model.description), loading, context, repetitions, text, mtp_drafts
        )
    else:
        result = (step.slowed if slowed else step.run)(model, context, repetitions, text)
    typer.echo(step.shown(result, as_json=as_json))


def bench_random_model(
    name: Annotated[str, typer.Argument(help=f"The published model whose sizes it gets: {', '.join(MODELS)}.")],
    output: Annotated[Path, typer.Option(help="The new .gguf file.")],
    mix: Annotated[str, typer.Option(help="The formats of its tensors, as in llama.cpp: Q4_K_M or Q8_0.")] = "Q4_K_M",
    layers: Annotated[int | None, typer.Option(min=1, help="Write only so many layers, for a quick trial.")] = None,
    ngram_rows: Annotated[
        int | None, typer.Option(min=1, help="Shrink Qwen4's n-gram table to so many rows for each of its 16 heads.")
    ] = None,
    hollow: Annotated[
        bool, typer.Option("--hollow", help="Leave holes for the weights. That is enough for `dspark doctor --memory`.")
    ] = False,
) -> None:
    """Write a GGUF with the sizes of a published model and random weights, to measure speed without a download."""
    from dspark.random_models import random_gguf

    file = output.expanduser()
    random_gguf.write(file, random_gguf.named(name, layers, ngram_rows), mix.upper(), progress, hollow=hollow)
    typer.echo(f"wrote {file}, {file.stat().st_size / 1e9:.2f} GB")


def bench_deepseek_v4(
    checkpoint: Annotated[
        Path, typer.Option(help="A directory with the model; a new or empty one gets 13 GB of random weights.")
    ],
    v41: Annotated[bool, typer.Option("--v41", help="Write DeepSeek-V4.1's drafter instead, with 11 GB.")] = False,
    small: Annotated[bool, typer.Option("--small", help="Write 8 MB instead, to try the command.")] = False,
    threads: Threads = None,
    rounds: Annotated[
        int, typer.Option(min=1, max=500, help="How many rounds to time; the result is the median.")
    ] = 30,
    as_json: Json = False,
) -> None:
    """Measure the memory and the round of a worker with DeepSeek-V4's drafter on the CPU."""
    directory = checkpoint.expanduser().resolve()
    machine = standalone.prepare_options(str(directory), "cpu", "auto", threads, 1, 16)
    from dspark.lab.bench import deepseek_v4, step
    from dspark.random_models import random_v4

    if not (directory / "config.json").is_file():
        whole, tiny = (random_v4.FLASH_V41, random_v4.SMALL_V41) if v41 else (random_v4.FLASH, random_v4.SMALL)
        random_v4.write(directory, tiny if small else whole, progress)
    typer.echo(
        step.shown(
            deepseek_v4.run(directory, rounds, process_setup.resolve_runtime(machine).threads, progress),
            as_json=as_json,
        )
    )


def bench_rows(
    rounds: Annotated[int, typer.Option(min=1, help="How many rounds to time; the result is the median.")] = 60,
    as_json: Json = False,
) -> None:
    """Time making, writing and checking draft distributions on one core, beside a softmax and a plain copy."""
    from dspark.lab.bench import rows as row_benchmark

    result = row_benchmark.run(rounds)
    typer.echo(json.dumps(result, indent=1) if as_json else row_benchmark.as_table(result))


def bench_wire(
    repetitions: Annotated[
        int, repetitions_option("How often to measure; cases with more bytes are measured less often.", minimum=8)
    ] = 400,
    transports: Annotated[
        str, typer.Option(help="The transports to measure, separated by commas: zmq, tcp, ucx, memory (no link).")
    ] = "zmq,tcp",
    trace_allocations: Annotated[
        bool, typer.Option("--trace-allocations", help="Also measure the memory that a round takes, in extra rounds.")
    ] = False,
    evict_mb: Annotated[
        int,
        typer.Option(min=0, max=4000, help="Read so many MB before each round, to evict CPU caches as a pass does."),
    ] = 0,
    as_json: Json = False,
) -> None:
    """Time a round on each transport, beside a plain socket that moves the same bytes."""
    from dspark.lab.bench import wire as wire_benchmark

    chosen = transports.split(",")
    if set(chosen) - set(wire_benchmark.SCHEMES):
        raise typer.BadParameter("use zmq, tcp, ucx, memory", param_hint="--transports")
    result = wire_benchmark.run(repetitions, chosen, trace=trace_allocations, log=progress, evict_mb=evict_mb)
    typer.echo(json.dumps(result, indent=1) if as_json else wire_benchmark.as_table(result))


def bench_overlap(
    target: Target = "embedded",
    speculative: Speculative = DEFAULT_SPECULATIVE,
    threads: Threads = None,
    repetitions: Annotated[int, typer.Option(min=1, help="How often to measure; the result is the median.")] = 5,
    max_tokens: Annotated[int, typer.Option(min=8, max=256, help="The tokens of each answer.")] = 64,
    as_json: Json = False,
) -> None:
    """Compare one request group with two that alternate, over links with 0 to 20 ms added to a round trip."""
    machine = standalone.prepare_options(target, "cpu", "fp32", threads, 8, 512)
    from dspark.lab.bench import overlap

    with standalone.one_local_worker(machine, speculative, restart=False, log=progress) as worker:
        if worker is None:
            raise typer.BadParameter("without a drafter in a worker there is nothing to overlap")
        worker.wait_ready()
        options = overlap.OverlapOptions(repetitions=repetitions, max_tokens=max_tokens)
        result = overlap.run(
            lambda address: standalone.build_spark(machine, speculative, address, 5000),
            worker.endpoint,
            options,
            progress,
        )
    typer.echo(json.dumps(result, indent=1) if as_json else overlap.as_table(result))


def bench_acceptance(
    target: Target = "embedded",
    speculative: Speculative = DEFAULT_SPECULATIVE,
    threads: Threads = None,
    prompts: Annotated[int, typer.Option(min=1, help="How many of the held-out prompts to use.")] = 20,
    prompt_set: Prompts = PromptSet.SELF,
    max_tokens: Annotated[int, typer.Option(min=8, help="The tokens of each answer.")] = 128,
    as_json: Json = False,
) -> None:
    """Measure acceptance and bytes per reply by how many entries of the draft distribution are sent."""
    machine = standalone.prepare_options(target, "cpu", "fp32", threads, 1, 16)
    from dspark.lab.bench import acceptance as acceptance_curve

    log = progress if as_json else console.say
    options = acceptance_curve.CurveOptions(prompts, max_tokens, prompt_set.value)
    result = acceptance_curve.run(acceptance_curve.load_pair(machine.target, speculative), options, log)
    typer.echo(json.dumps(result, indent=1) if as_json else acceptance_curve.as_table(result))
