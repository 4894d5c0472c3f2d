"""`dspark bench report`: options and output."""

import os
from pathlib import Path
from typing import Annotated

import typer

from dspark.bench.options import progress
from dspark.process.children.signals import exit_on_signals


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
    from dspark.bench import device_report, machine_report

    if not output.parent.is_dir() or output.is_dir() or not os.access(output.parent, os.W_OK):
        raise typer.BadParameter("name a file in a directory that can be written", param_hint="--output")
    if device != "cpu":
        gpu_report = device_report.DeviceReport(device, target, 2 * seconds)
        try:
            with exit_on_signals():
                gpu_report.run(output, progress)
        except KeyboardInterrupt:
            if gpu_report.is_saved:
                progress(f"stopped; {output} has the results so far")
            raise
        page = gpu_report.as_page()
        has_failed = not gpu_report.has_passed
    else:
        with exit_on_signals():
            report = machine_report.run(target, seconds, progress)
        page = report.as_page()
        output.write_text(page, "utf-8")
        has_failed = report.has_failed
    typer.echo(f"{page}\nwrote {output}; nothing was sent")
    if has_failed:
        raise typer.Exit(1)
