"""`dspark bench compute`: options and output; the work is done in `tests.benchmarks.compute`."""

import json
import re
import shutil
from pathlib import Path
from typing import Annotated

import typer

from dspark.bench.options import progress
from dspark.process.output import plots
from dspark.startup.settings.common import DEFAULT_SPECULATIVE, Json, Speculative

_LINK = re.compile(r"(?:fast|([1-9][0-9]{0,5}))(?:\+([0-9]{1,3}(?:\.[0-9]+)?))?")


def compute(
    target: Annotated[str, typer.Option(help="The model, as `dspark serve` takes it.")] = "embedded",
    speculative_config: Speculative = DEFAULT_SPECULATIVE,
    links: Annotated[
        str,
        typer.Option(
            help="The links over which the split model is measured, separated by commas. Each is a rate in Mbit/s or "
            "'fast', and may add milliseconds of round trip, as in fast+0.25. An empty list leaves these rows out."
        ),
    ] = "fast,300",
    control: Annotated[
        bool,
        typer.Option(
            "--control", help="Add an equal server, which shows the noise, and two at once, which slow each other."
        ),
    ] = False,
    slow_partner: Annotated[bool, typer.Option("--slow-partner", help="Add a partner of half the speed.")] = False,
    wifi: Annotated[
        bool, typer.Option("--wifi", help="Add a link of 30 Mbit/s and 20 ms, on which the server should decline.")
    ] = False,
    gathers: Annotated[
        bool, typer.Option("--gathers", help="Add --nnodes 2 with its default exchange, at 300 Mbit/s.")
    ] = False,
    llama_server: Annotated[
        str | None, typer.Option(help="Add this llama-server, split by layers and by tensors, at 300 Mbit/s.")
    ] = None,
    rpc_server: Annotated[str, typer.Option(help="The RPC server for --llama-server.")] = "ggml-rpc-server",
    prompts: Annotated[int, typer.Option(min=1, max=50, help="How many chat prompts each row answers.")] = 20,
    max_tokens: Annotated[int, typer.Option(min=2, help="The tokens of each answer.")] = 48,
    prefills: Annotated[int, typer.Option(min=0, help="How many long prompts each row reads.")] = 10,
    prefill_tokens: Annotated[int, typer.Option(min=1, help="The tokens of each long prompt.")] = 512,
    plot: Annotated[Path | None, typer.Option(help="Draw the gain against the link's rate, as .svg or .png.")] = None,
    as_json: Json = False,
) -> None:
    """Compare one machine with two that split the model (`dspark join --compute`). It needs Linux and root."""
    from tests.benchmarks import compute as measure
    from tests.benchmarks.llama_servers import LLAMA, Peer
    from tests.lab.two_hosts import Cable

    cables = []
    for link in filter(None, links.split(",")):
        if (match := _LINK.fullmatch(link.strip())) is None:
            raise typer.BadParameter(f"{link!r} is no link: write fast, 300 or 300+0.25", param_hint="--links")
        cables.append(Cable(int(match[1] or 0), float(match[2] or 0)))
    if plot:
        plots.check_output(plot, "--plot")
        if not prefills:
            raise typer.BadParameter("it draws prefill too: give at least one of --prefills", param_hint="--plot")
        if all(cable.round_trip_ms for cable in cables):
            raise typer.BadParameter("it draws the --links without added latency: name some", param_hint="--plot")
    if llama_server and not (shutil.which(rpc_server) and Path(target).is_file()):
        raise typer.BadParameter("give a GGUF as --target, and the path of --rpc-server", param_hint="--llama-server")
    options = measure.Options(
        target=target,
        speculative=speculative_config,
        cables=list(dict.fromkeys(cables)),
        control=control,
        slow_partner=slow_partner,
        wifi=wifi,
        gathers=gathers,
        llama=Peer.of(LLAMA, llama_server, "", (), None),
        rpc_server=rpc_server,
        prompts=prompts,
        max_tokens=max_tokens,
        prefills=prefills,
        prefill_tokens=prefill_tokens,
    )
    result = measure.run(options, progress)
    typer.echo(json.dumps(result, indent=2) if as_json else measure.as_table(result))
    if plot:
        measure.draw(result, plot)
