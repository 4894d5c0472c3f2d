"""`dspark bench long-context`: its options and output. The work is done in `dspark.lab.bench.long_context`."""

from __future__ import annotations

import json
import shlex
from pathlib import Path
from typing import Annotated

import typer

from dspark.app.options.common import Json
from dspark.lab.commands.bench import repetitions_option
from dspark.lab.commands.serving_bench import progress


def bench_long_context(
    model: Annotated[Path, typer.Option(help="The .gguf file of both servers.")],
    llama_server: Annotated[str, typer.Option(help="llama.cpp's llama-server, built for this CPU.")],
    short: Annotated[int, typer.Option(min=1, help="The tokens of the short prompt.")] = 256,
    prefill: Annotated[int, typer.Option(min=1, help="The tokens of each prompt whose prefill is measured.")] = 4000,
    long: Annotated[int, typer.Option(min=2, help="The tokens of the long prompt.")] = 16_000,
    max_tokens: Annotated[int, typer.Option(min=2, help="The tokens of each answer.")] = 32,
    repetitions: Annotated[int, repetitions_option("How often to measure decoding; the result is the median.")] = 5,
    prefill_turns: Annotated[int, typer.Option(min=1, help="How often to measure the prefill.")] = 3,
    peer_args: Annotated[str, typer.Option(help="More options for llama.cpp, in one string.")] = "",
    serve_args: Annotated[str, typer.Option(help="More options for `dspark serve`, in one string.")] = "",
    as_json: Json = False,
) -> None:
    """Compare `dspark serve` with llama.cpp from a short context to a long one: decoding, prefill and memory."""
    from dspark.lab.bench import long_context
    from dspark.lab.bench.llama_servers import LLAMA, Peer
    from dspark.process.topology import default_threads

    peer = Peer.of(LLAMA, llama_server, peer_args, (), None)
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
        serve_arguments=shlex.split(serve_args),
    )
    result = long_context.run(options, progress)
    typer.echo(json.dumps(result, indent=1) if as_json else long_context.as_table(result))
