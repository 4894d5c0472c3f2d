"""`dspark bench long-context`: its options and output. The work is done in `tests.benchmarks.long_context`."""

import json
from pathlib import Path
from typing import Annotated

import typer

from dspark.bench.options import progress, repetitions_option, split_options
from dspark.errors import UserError
from dspark.process.output import plots
from dspark.startup.settings.common import Json


def bench_long_context(
    model: Annotated[Path, typer.Option(help="The .gguf file of both servers.")],
    llama_server: Annotated[str | None, typer.Option(help="llama.cpp's llama-server, built for this CPU.")] = None,
    ik_server: Annotated[str | None, typer.Option(help="ik_llama.cpp's llama-server, to run in its place.")] = None,
    short: Annotated[int, typer.Option(min=1, help="The tokens of the short prompt.")] = 256,
    prefill: Annotated[int, typer.Option(min=1, help="The tokens of each prompt whose prefill is measured.")] = 4000,
    long: Annotated[int, typer.Option(min=2, help="The tokens of the long prompt.")] = 16_000,
    max_tokens: Annotated[int, typer.Option(min=2, help="The tokens of each answer.")] = 32,
    repetitions: Annotated[int, repetitions_option("How often to measure decoding; the result is the median.")] = 5,
    prefill_turns: Annotated[int, typer.Option(min=1, help="How often to measure the prefill.")] = 3,
    peer_args: Annotated[str, typer.Option(help="More options for the peer, in one string.")] = "",
    serve_args: Annotated[str, typer.Option(help="More options for `dspark serve`, in one string.")] = "",
    plot: Annotated[Path | None, typer.Option(help="Also draw the result into this .svg or .png file.")] = None,
    as_json: Json = False,
) -> None:
    """Compare `dspark serve` with a peer from a short context to a long one: decoding, prefill and memory."""
    from dspark.process.hardware.topology import default_threads
    from tests.benchmarks import long_context, long_context_plot
    from tests.benchmarks.llama_servers import IK, LLAMA, Peer

    if (llama_server is None) == (ik_server is None):
        raise UserError(f"name one server to compare with: give either {LLAMA.option} or {IK.option}")
    if plot:
        plots.check_output(plot, "--plot")
    kind, program = (LLAMA, llama_server) if ik_server is None else (IK, ik_server)
    peer = Peer.of(kind, program, peer_args, (), None)
    assert peer is not None
    options = long_context.LongContextOptions(
        peer,
        model.expanduser(),
        default_threads(),
        short_tokens=short,
        prefill_tokens=prefill,
        long_tokens=long,
        max_tokens=max_tokens,
        repetitions=repetitions,
        prefill_repetitions=prefill_turns,
        serve_arguments=split_options(serve_args, "--serve-args"),
    )
    result = long_context.run(options, progress)
    typer.echo(json.dumps(result, indent=1) if as_json else long_context.as_table(result))
    if plot:
        long_context_plot.draw(long_context_plot.figures_of(result), plot)
