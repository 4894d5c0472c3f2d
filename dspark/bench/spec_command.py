"""The command line of `dspark bench spec`, which measures the speedup of speculative decoding on this machine.

It validates the options and runs one of four comparisons: with and without drafts (`speculation`), two builds
(`against`), several drafters on a file of requests (`traffic`), or with and without a second machine (`--joined`).
"""

import json
from pathlib import Path
from typing import Annotated

import typer

from dspark.app import laboratory
from dspark.bench.options import AdaptiveDepth, Cases, Prompts, PromptSet, progress, repetitions_option, split_options
from dspark.startup.settings.common import (
    DEFAULT_SPECULATIVE,
    Device,
    Dtype,
    Json,
    PromptLookup,
    Quantization,
    Speculative,
    Target,
    Threads,
)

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
        "--joined",
        help="With --link-ms: instead compare `dspark serve` with and without a machine that has joined. "
        "It needs a checkout.",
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


def _parse_links(text: str) -> list[tuple[int, float]]:
    """Return each link's rate in Mbit/s, which is 0 without a limit, and its round trip in milliseconds."""
    links = []
    for word in text.split(",") if text else ():
        delay, _, rate = word.partition("@")
        try:
            links.append((int(rate or 0), float(delay)))
        except ValueError:
            links.append((0, -1.0))  # fails the check below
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
    """Return the arguments for the options that differ from their default. `values` holds (value, default)."""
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
    from dspark.bench import against as two_builds
    from dspark.bench import speculation, speculation_report
    from dspark.bench.cases import named_case
    from dspark.process.output import plots

    if requests is not None:
        from dspark.bench import traffic, traffic_report

        if any((case, link_ms, joined, plot, against, whole_text, prompt_set is not PromptSet.SELF)):
            conflicting_options = "--case, --prompt-set, --link-ms, --joined, --plot, --against and --whole-text"
            raise typer.BadParameter(
                f"it is a comparison of its own: leave out {conflicting_options}", param_hint="--requests"
            )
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
    shared_arguments = ["--device", device, "--dtype", dtype, "--copy" if copy else "--no-copy"]
    depth_option = "--adaptive-depth" if adaptive_depth else "--fixed-depth"
    options = speculation.BenchOptions(
        target,
        speculative,
        prompts,
        max_tokens or ANSWER_TOKENS,
        prompt_set.value,
        cases or speculation.CASES,
        repetitions,
        max_context or CONTEXT_TOKENS,
        arguments=[
            *shared_arguments,
            "--quantization",
            quantization,
            depth_option,
            *split_options(serve_args, "--serve-args"),
        ],
        local_arguments=["--threads", str(threads)] if threads else [],
        delays_ms=delays_ms,
        worker_arguments=[*shared_arguments, *([] if adaptive_depth else ["--stop-below", "0"])],
        whole_text=whole_text,
    )
    if against:
        result = two_builds.run(options, two_builds.other_build(against), progress)
        as_table = two_builds.as_table
    elif joined:
        two_machines = laboratory.load("joined_benchmark", "`dspark bench spec --joined`")
        result = two_machines.run(options, [two_machines.Cable(*link) for link in links], progress)
        as_table = two_machines.as_table
    else:
        result = speculation.run(options, progress)
        as_table = speculation_report.as_table
    typer.echo(json.dumps(result, indent=1) if as_json else as_table(result))
    if plot:
        two_machines.draw(result, plot)
