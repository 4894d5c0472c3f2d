"""Options that several commands share, each declared and documented once."""

from __future__ import annotations

from typing import Annotated

import typer

DEFAULT_SPECULATIVE = "{}"


def _device(value: str) -> str:
    if value != "cpu" and not value.startswith("cuda"):
        raise typer.BadParameter("use 'cpu' or 'cuda'")
    return value


def _dtype(value: str) -> str:
    if value not in ("auto", "packed", "packed16", "fp32", "bf16"):
        raise typer.BadParameter("use 'auto', 'packed', 'packed16', 'fp32' or 'bf16'")
    return value


def _kv_cache_dtype(value: str) -> str:
    if value not in ("auto", "int8"):
        raise typer.BadParameter("use 'auto' or 'int8'")
    return value


def _quantization(value: str) -> str:
    if value not in ("none", "int8", "int4"):
        raise typer.BadParameter("use 'none', 'int8' or 'int4'")
    return value


Target = Annotated[
    str,
    typer.Option(
        help="ORG/NAME on the Hugging Face hub (ORG/NAME:Q8_0 for a GGUF there), a model directory, a .gguf file, or "
        "'embedded' (SmolLM2-135M-Instruct)."
    ),
]
Device = Annotated[str, typer.Option(callback=_device, help="'cpu' or 'cuda'.")]
Dtype = Annotated[
    str,
    typer.Option(
        "--dtype",
        callback=_dtype,
        help="'packed' (CPU: weights as the file has them), 'packed16' (the same with finer activations: nearly the "
        "logits of fp32, up to a third slower), 'fp32', 'bf16', or 'auto': the quickest of them.",
    ),
]
Quantization = Annotated[
    str,
    typer.Option(
        callback=_quantization,
        help="'int8' or 'int4' quantises a target in bf16, fp16 or fp32 while it is loaded (packed dtypes only); "
        "'none' leaves it as it is.",
    ),
]
KvCacheDtype = Annotated[
    str,
    typer.Option(
        callback=_kv_cache_dtype,
        help="The target's keys and values: 'auto' is f16 beside packed weights, else --dtype; 'int8' halves their "
        "memory (packed dtypes only).",
    ),
]
Threads = Annotated[int | None, typer.Option(min=1, help="OpenMP threads of each role; default one per core.")]
Json = Annotated[bool, typer.Option("--json", help="Print one JSON object instead of a table.")]
Speculative = Annotated[
    str,
    typer.Option(
        "--speculative-config",
        help="JSON as vLLM takes it: method (dspark, draft_model, ngram, suffix), model, "
        "num_speculative_tokens (0: the target alone). By default dspark chooses.",
    ),
]
MaxContext = Annotated[int, typer.Option(min=16, max=131072, help="Longest prompt plus answer, in tokens.")]
Copy = Annotated[
    bool, typer.Option("--copy/--no-copy", help="Draft what a text has said before where it begins to repeat itself.")
]
