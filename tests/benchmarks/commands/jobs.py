"""`dspark bench jobs`: its options and output. The work is done in `tests.benchmarks.jobs`."""

import tempfile
from pathlib import Path
from typing import Annotated

import typer

from dspark.bench.options import progress, split_options
from dspark.errors import UserError
from dspark.process.output import plots, tables

_Result = Annotated[
    Path,
    typer.Argument(
        help="The JSON file of the result. Jobs that it has are skipped. The picture lies beside it. With --device, "
        "the folder of the results."
    ),
]
_Models = Annotated[
    Path | None,
    typer.Option(
        exists=True,
        file_okay=False,
        help="The folder of the models, with the catalogue's names. With --device, where to keep the random ones.",
    ),
]
_Python = Annotated[
    Path | None, typer.Option(exists=True, dir_okay=False, help="A Python with sentence-transformers and ONNX Runtime.")
]
_Against = Annotated[
    Path | None, typer.Option(exists=True, dir_okay=False, help="The `dspark` command of an earlier build.")
]
_Device = Annotated[
    str | None, typer.Option(help="Test, check and time an NVIDIA GPU, such as 'cuda' or 'cuda:1', instead of the CPU.")
]
_Page = Annotated[
    Path | None, typer.Option(exists=True, dir_okay=False, help="Write the table and the picture into this page.")
]


def bench_jobs(
    result_file: _Result,
    models: _Models = None,
    llama_server: Annotated[str | None, typer.Option(help="llama.cpp's llama-server, built for this machine.")] = None,
    ik_server: Annotated[str | None, typer.Option(help="ik_llama.cpp's llama-server, built for this CPU.")] = None,
    python: _Python = None,
    against: _Against = None,
    job: Annotated[list[str] | None, typer.Option(help="Measure only this job; repeat it for more.")] = None,
    minutes: Annotated[float, typer.Option(min=0, help="The time budget of the jobs that are measured.")] = 20,
    again: Annotated[bool, typer.Option("--again", help="Also measure jobs that the result has already.")] = False,
    trial: Annotated[bool, typer.Option("--trial", help="Only check that each job runs, once and shrunk.")] = False,
    page: _Page = None,
    device: _Device = None,
    engine: Annotated[str, typer.Option(help="With --device, the engine of dspark's servers.")] = "cuda",
    sizes: Annotated[str, typer.Option(help="With --device, the model whose sizes the random one has.")] = "qwen3-8b",
    serve_args: Annotated[str, typer.Option(help="With --device, more options for dspark's timed servers.")] = "",
) -> None:
    """Time every job beside its fastest peer, or without --models show the stored result. Exit with 1 if one fails."""
    if device:
        from tests.benchmarks.jobs.gpu.plan import check_gpu
        from tests.benchmarks.jobs.gpu.setting import GpuSetting

        with tempfile.TemporaryDirectory() as scratch:
            arguments = split_options(serve_args, "--serve-args")
            setting = GpuSetting(str(result_file), str(models or scratch), device, engine, arguments, trial, sizes)
            has_passed = check_gpu(setting, job or (), llama_server, 60 * minutes)
        raise typer.Exit(0 if has_passed else 1)

    from dspark.bench.runner import BenchRunner
    from tests.benchmarks.jobs import catalogue, measuring, report
    from tests.benchmarks.jobs.results import read_results, write_results
    from tests.benchmarks.jobs.testbed import Programs, Testbed
    from tests.benchmarks.llama_servers import IK, LLAMA, Peer

    picture = result_file.with_suffix(".svg")
    plots.check_output(picture, "the picture")
    results = {} if models and not result_file.exists() else read_results(result_file)
    chosen = catalogue.choose_jobs(job or ())
    failed_jobs = []
    if models:
        jobs = [one for one in chosen if again or one.name not in results]
        if missing := sorted({one.model.file_name for one in jobs if not (models / one.model.file_name).is_file()}):
            raise UserError(f"--models {models} lacks {', '.join(missing)}")
        peers = [Peer.of(kind, name, "", (), None) for kind, name in ((LLAMA, llama_server), (IK, ik_server))]
        programs = Programs(models, {peer.kind.engine: peer.program for peer in peers if peer}, against, python)
        with tempfile.TemporaryDirectory() as scratch, BenchRunner(progress) as runner:
            testbed = Testbed(programs, runner, Path(scratch), is_trial=trial)
            for measured, outcome in measuring.measure_jobs(jobs, testbed, 60 * minutes, progress):
                if isinstance(outcome, UserError):
                    progress(f"{measured.name} failed: {outcome}")
                    failed_jobs.append(measured.name)
                else:
                    results[measured.name] = outcome
                    write_results(results, result_file)
    if results:
        typer.echo(f"{tables.as_columns(report.list_rows(results), str.ljust)}\n\n{report.describe_run(results)}")
    if page:
        page.write_text(report.fill_page(page, results, picture), "utf-8")
    if results:
        report.draw(report.select_for_picture(results) if page else results, picture)
    if failed_jobs:
        progress(f"these jobs failed: {', '.join(failed_jobs)}")
        raise typer.Exit(1)
