"""`dspark bench peers`: options, defaults and output; the work is done in `peers_benchmark`."""

from __future__ import annotations

import json
import shlex
import sys
from pathlib import Path
from typing import Annotated

import typer

from dspark.app.commands.bench import Cases, PromptSet
from dspark.app.options import DEFAULT_SPECULATIVE, Json, Speculative


def peers(
    llama_server: Annotated[str, typer.Option(help="llama.cpp's llama-server, built for this processor.")],
    model: Annotated[str, typer.Option(help="What both serve: 'embedded', or a .gguf file.")] = "embedded",
    peer_model: Annotated[
        list[Path] | None,
        typer.Option(help="The same model in another GGUF format, for the peer alone; repeatable: the fastest counts."),
    ] = None,
    peer_draft_model: Annotated[
        Path | None, typer.Option(help="A draft model's GGUF: the peer is also tried with it, and with n-grams.")
    ] = None,
    peer_spec: Annotated[
        list[str] | None,
        typer.Option(
            help="A way to speculate that the peer is tried with: its --spec-type and further options, in one string; "
            "repeatable. With a draft model, default: draft-simple, ngram-simple and ngram-mod."
        ),
    ] = None,
    speculative: Speculative = DEFAULT_SPECULATIVE,
    turns: Annotated[int, typer.Option(min=1, help="Interleaved turns of each case; medians are over these.")] = 8,
    max_tokens: Annotated[int, typer.Option(min=2, help="Tokens per answer.")] = 128,
    slots: Annotated[int, typer.Option(min=1, max=256, help="Requests at once, on both sides.")] = 16,
    max_context: Annotated[int, typer.Option(min=16, help="Longest prompt plus answer, on both sides.")] = 2048,
    prompt_set: Annotated[PromptSet, typer.Option(help="As in `dspark bench spec`.")] = PromptSet.SELF,
    case: Cases = None,
    peer_threads: Annotated[int | None, typer.Option(min=1, help="Default: one for each physical core.")] = None,
    peer_args: Annotated[str, typer.Option(help="More options for llama-server, in one string.")] = "",
    serve_args: Annotated[str, typer.Option(help="More options for `dspark serve`, in one string.")] = "",
    as_json: Json = False,
) -> None:
    """`dspark serve` against llama.cpp's server: same model, same prompts, both through HTTP, in turns."""
    from dspark.lab.bench import peers as peers_benchmark
    from dspark.lab.bench import peers_report
    from dspark.lab.bench.held_out import PROMPT_SETS
    from dspark.lab.bench.peer_servers import Room, physical_cores

    options = peers_benchmark.PeersOptions(
        llama_server,
        model,
        peers_benchmark.peer_files(model, peer_model or ()),
        speculative,
        PROMPT_SETS[prompt_set.value],
        peer_threads or physical_cores(),
        turns=turns,
        max_tokens=max_tokens,
        room=Room(slots, max_context),
        cases=peers_benchmark.chosen_cases(case or ()),
        serve_arguments=shlex.split(serve_args),
        peer_arguments=shlex.split(peer_args),
        peer_modes=peers_benchmark.peer_modes(peer_spec or (), peer_draft_model),
    )
    result = peers_benchmark.run(options, lambda text: print(text, file=sys.stderr, flush=True))
    typer.echo(json.dumps(result, indent=1) if as_json else peers_report.as_table(result))


def register(bench: typer.Typer) -> None:
    """Add the command to `dspark bench`."""
    bench.command()(peers)
