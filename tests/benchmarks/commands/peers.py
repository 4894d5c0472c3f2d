"""`dspark bench peers` and `dspark bench plot`: options and output; the work is done in `tests.benchmarks`."""

import json
from pathlib import Path
from typing import Annotated

import typer

from dspark.bench.options import Cases, Prompts, PromptSet, progress, repetitions_option, split_options
from dspark.process.output import plots
from dspark.startup.settings.common import DEFAULT_SPECULATIVE, Json, Speculative

_PeerModels = Annotated[
    list[Path] | None,
    typer.Option(help="The same model in another GGUF format, for the peers alone; repeat it. The fastest counts."),
]
_PeerDraftModel = Annotated[
    Path | None, typer.Option(help="A draft model's GGUF. The peers are then also tried with it, and with n-grams.")
]
_IkDraftModel = Annotated[
    Path | None, typer.Option(help="The draft model's GGUF for ik_llama.cpp, if it needs another than llama.cpp.")
]
_PeerSpec = Annotated[
    list[str] | None,
    typer.Option(
        help="A --spec-type that llama.cpp is also tried with, and its further options, in one string; repeat it for "
        "more. With a draft model the default is draft-simple, ngram-simple and ngram-mod."
    ),
]
_IkSpec = Annotated[
    list[str] | None,
    typer.Option(help="As --peer-spec, for ik_llama.cpp and in its words, such as ngram-simple:n_max=8."),
]
_Tune = Annotated[
    bool,
    typer.Option(
        "--tune",
        help="Search for each peer's fastest drafts and settings in each case, and show it both tuned and with its "
        "defaults.",
    ),
]
_Starts = Annotated[
    int,
    typer.Option(
        min=0,
        help="For a model that fits into memory only once: run one server at a time, and start each so often. "
        "With 0, all run side by side.",
    ),
]
_Context = Annotated[
    int, typer.Option(min=16, help="The maximum tokens of a prompt and its answer together, on both sides.")
]
_RpcServer = Annotated[
    str | None,
    typer.Option(help="llama.cpp's ggml-rpc-server. Each server then gets one on half of the cores, for --rpc-layers."),
]
_RpcLayers = Annotated[int, typer.Option(min=0, help="How many layers go to the RPC server, as -ngl counts them.")]
_LinkMs = Annotated[float, typer.Option(min=0, help="The milliseconds that each round trip to it takes in addition.")]
_LinkMbit = Annotated[float, typer.Option(min=0, help="The rate of the link to it, in Mbit/s. 0 means no limit.")]


def peers(
    llama_server: Annotated[str | None, typer.Option(help="llama.cpp's llama-server, built for this CPU.")] = None,
    ik_server: Annotated[str | None, typer.Option(help="ik_llama.cpp's llama-server; give one or both.")] = None,
    model: Annotated[str, typer.Option(help="The model of all servers: 'embedded', or a .gguf file.")] = "embedded",
    peer_model: _PeerModels = None,
    peer_draft_model: _PeerDraftModel = None,
    ik_draft_model: _IkDraftModel = None,
    peer_spec: _PeerSpec = None,
    ik_spec: _IkSpec = None,
    tune: _Tune = False,
    speculative: Speculative = DEFAULT_SPECULATIVE,
    repetitions: Annotated[int, repetitions_option("How often to measure each case; the result is the median.")] = 8,
    starts: _Starts = 0,
    max_tokens: Annotated[int, typer.Option(min=2, help="The tokens of each answer.")] = 128,
    slots: Annotated[int, typer.Option(min=1, max=256, help="How many requests decode at once, on both sides.")] = 16,
    max_context: _Context = 2048,
    prompt_set: Prompts = PromptSet.SELF,
    case: Cases = None,
    peer_threads: Annotated[
        int | None, typer.Option(min=1, help="The peers' threads; by default one for each physical core.")
    ] = None,
    peer_args: Annotated[str, typer.Option(help="More options for llama.cpp, in one string.")] = "",
    ik_args: Annotated[str, typer.Option(help="More options for ik_llama.cpp, in one string.")] = "",
    serve_args: Annotated[str, typer.Option(help="More options for `dspark serve`, in one string.")] = "",
    rpc_server: _RpcServer = None,
    rpc_layers: _RpcLayers = 0,
    link_ms: _LinkMs = 0.0,
    link_mbit: _LinkMbit = 0.0,
    plot: Annotated[Path | None, typer.Option(help="Also draw the result into this .svg or .png file.")] = None,
    as_json: Json = False,
) -> None:
    """Compare `dspark serve` with llama.cpp and ik_llama.cpp, on the same model and prompts, through HTTP."""
    from dspark.bench.peer_servers import ComparedCapacity
    from dspark.process.hardware.topology import default_threads
    from dspark.training.held_out import PROMPT_SETS
    from tests.benchmarks import peers as peers_benchmark
    from tests.benchmarks import peers_plot, peers_report
    from tests.benchmarks.far_side import Spreading
    from tests.benchmarks.llama_servers import IK, LLAMA, Peer

    if plot:
        plots.check_output(plot, "--plot")
    llama = Peer.of(LLAMA, llama_server, peer_args, peer_spec or (), peer_draft_model)
    ik = Peer.of(IK, ik_server, ik_args, ik_spec or (), ik_draft_model or peer_draft_model)
    options = peers_benchmark.PeersOptions(
        [peer for peer in (llama, ik) if peer is not None],
        model,
        peers_benchmark.peer_files(model, peer_model or ()),
        speculative,
        PROMPT_SETS[prompt_set.value],
        peer_threads or default_threads(),
        repetitions=repetitions,
        max_tokens=max_tokens,
        capacity=ComparedCapacity(slots, max_context),
        cases=peers_benchmark.chosen_cases(case or ()),
        serve_arguments=split_options(serve_args, "--serve-args"),
        starts=starts,
        spreading=Spreading.of(rpc_server, rpc_layers, link_ms, link_mbit),
        tune=tune,
    )
    result = peers_benchmark.run(options, progress)
    typer.echo(json.dumps(result, indent=1) if as_json else peers_report.as_table(result))
    if plot:
        peers_plot.draw([peers_plot.Panel.of(result)], plot)


def plot(
    results: Annotated[
        list[Path], typer.Argument(help="Files with what `dspark bench peers --json` printed, or `--figures` wrote.")
    ],
    output: Annotated[Path, typer.Option(help="The picture, a .svg or .png file.")],
    figures: Annotated[
        Path | None,
        typer.Option(help="Also write the picture's figures to this JSON file, from which it can be redrawn."),
    ] = None,
) -> None:
    """Draw saved results of `dspark bench peers` into one picture, with a panel for each model.

    One result of `dspark bench spec` becomes a plot of tokens per step against its cases behind_TOKENS, and one of
    `dspark bench long-context` a plot of speed against the context's length.
    """
    from tests.benchmarks import history_plot, long_context_plot, peers_plot

    plots.check_output(output, "--output")
    for curve_plot in (long_context_plot, history_plot) if len(results) == 1 else ():
        if curves := curve_plot.figures_in(results[0]):
            curve_plot.draw(curves, output, figures)
            return
    panels = peers_plot.merge_panels([panel for file in results for panel in peers_plot.read(file)])
    peers_plot.draw(panels, output)
    if figures:
        peers_plot.write_figures(panels, figures)
