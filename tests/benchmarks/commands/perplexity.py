"""`dspark bench perplexity`: options, defaults and output; the work is done in `perplexity`."""

from pathlib import Path
from typing import Annotated

import typer

from dspark.app.serving import standalone
from dspark.process.hardware import device_health
from dspark.startup.settings.common import Device, Dtype, Json, KvCacheDtype, Quantization, Target, Threads


def perplexity(
    target: Target = "embedded",
    device: Device = "cpu",
    dtype: Dtype = "auto",
    quantization: Quantization = "none",
    kv_cache_dtype: KvCacheDtype = "auto",
    threads: Threads = None,
    text: Annotated[
        Path | None, typer.Option(help="A UTF-8 text to predict; by default one that ships with dspark.")
    ] = None,
    like_peer: Annotated[
        bool, typer.Option("--like-peer", help="Score the same tokens as llama.cpp's llama-perplexity.")
    ] = False,
    reference: Annotated[
        str | None, typer.Option(help="The same model unquantised; adds the KL divergence from its distributions.")
    ] = None,
    as_json: Json = False,
) -> None:
    """Measure the target's perplexity, to see what --dtype and --quantization cost in quality."""
    machine = standalone.prepare_options(target, device, dtype, threads, 1, 16, quantization)
    device_health.check_device(device)
    from tests.benchmarks import perplexity as measure

    result = measure.run(
        target,
        device=device,
        dtype=machine.dtype,
        quantization=quantization,
        kv_cache_dtype=kv_cache_dtype,
        text=text,
        like_peer=like_peer,
        reference=reference,
    )
    typer.echo(measure.as_json(result) if as_json else measure.as_table(result))
