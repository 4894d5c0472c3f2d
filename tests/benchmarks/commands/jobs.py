"""`dspark bench jobs`: its options and output. The work is done in `tests.benchmarks.jobs`."""

import math
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from dspark.bench.options import progress, split_options
from dspark.errors import UserError
from dspark.process.output import plots

if TYPE_CHECKING:
    from tests.benchmarks.jobs.quality import QualityJob
    from tests.benchmarks.jobs.results import Result
    from tests.benchmarks.jobs.testbed import Job, Programs

_Result = Annotated[
    Path,
    typer.Argument(
        help="The JSON file of the result. Jobs that it has from this commit are skipped. The picture lies beside it. "
        "With --device, the folder of the results."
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
_Pages = Annotated[
    list[Path] | None,
    typer.Option(exists=True, dir_okay=False, help="Write the figures into this page; repeat it for more."),
]
_Challengers = Annotated[
    list[str] | None, typer.Option(help="Let that peer also race with these options; repeat it for more.")
]
_GPU_MINUTES = 20


def bench_jobs(
    result_file: _Result,
    models: _Models = None,
    llama_server: Annotated[str | None, typer.Option(help="llama.cpp's llama-server, built for this machine.")] = None,
    ik_server: Annotated[str | None, typer.Option(help="ik_llama.cpp's llama-server, built for this CPU.")] = None,
    llama_args: _Challengers = None,
    ik_args: _Challengers = None,
    python: _Python = None,
    against: _Against = None,
    job: Annotated[list[str] | None, typer.Option(help="Measure only this job; repeat it for more.")] = None,
    minutes: Annotated[
        float | None, typer.Option(min=0, help=f"Begin no job after this time; with --device, {_GPU_MINUTES}.")
    ] = None,
    again: Annotated[bool, typer.Option("--again", help="Also measure jobs that the result has already.")] = False,
    trial: Annotated[bool, typer.Option("--trial", help="Only check that each job runs, once and shrunk.")] = False,
    page: _Pages = None,
    device: _Device = None,
    engine: Annotated[str, typer.Option(help="With --device, the engine of dspark's servers.")] = "cuda",
    sizes: Annotated[str, typer.Option(help="With --device, the model whose sizes the random one has.")] = "qwen3-8b",
    serve_args: Annotated[str, typer.Option(help="With --device, more options for dspark's timed servers.")] = "",
) -> None:
    """Measure every figure of the manual, or without --models show the stored result. Exit with 1 if one fails."""
    if device:
        from tests.benchmarks.jobs.gpu.plan import check_gpu
        from tests.benchmarks.jobs.gpu.setting import GpuSetting

        with tempfile.TemporaryDirectory() as scratch:
            arguments = split_options(serve_args, "--serve-args")
            setting = GpuSetting(str(result_file), str(models or scratch), device, engine, arguments, trial, sizes)
            has_passed = check_gpu(
                setting, job or (), llama_server, 60 * (_GPU_MINUTES if minutes is None else minutes)
            )
        raise typer.Exit(0 if has_passed else 1)

    from tests.benchmarks.jobs import catalogue, pages, report
    from tests.benchmarks.jobs.results import read_results
    from tests.benchmarks.jobs.testbed import PeerSettings, Programs
    from tests.benchmarks.llama_servers import IK, LLAMA, find_program

    picture = result_file.with_suffix(".svg")
    plots.check_output(picture, "the picture")
    for file in page or ():
        pages.check_page(file)
    chosen = catalogue.choose_jobs(job or ())
    results = {} if models and not result_file.exists() else read_results(result_file)
    failed_jobs = []
    if models:
        named = ((LLAMA, llama_server, llama_args), (IK, ik_server, ik_args))
        peers = {peer.name: find_program(peer, name) for peer, name, _ in named if name}
        challengers = []
        for peer, name, texts in named:
            if texts and not name:
                raise UserError(f"options for {peer.name} need its program: give {peer.option}")
            challengers += [
                PeerSettings(f"{peer.name}, {text}", peer, split_options(text, f"the options for {peer.name}"))
                for text in texts or ()
            ]
        programs = Programs(models, peers, against, python, challengers)
        budget_s = math.inf if minutes is None else 60 * minutes
        failed_jobs = _measure(chosen, programs, results, result_file, budget_s, again=again, is_trial=trial)
    if results:
        typer.echo(report.as_text(results))
    for file in page or ():
        file.write_text(pages.fill_page(file, results, picture), "utf-8")
    report.draw(results, picture)
    if failed_jobs:
        progress(f"these jobs failed: {', '.join(failed_jobs)}")
        raise typer.Exit(1)


def _measure(
    chosen: Sequence[Job | QualityJob],
    programs: Programs,
    results: dict[str, Result],
    result_file: Path,
    budget_s: float,
    *,
    again: bool,
    is_trial: bool,
) -> list[str]:
    """Add the jobs that `results` lack for this commit, and save each at once. Return those that failed."""
    from dspark.bench.runner import BenchRunner
    from tests.benchmarks.jobs import measuring
    from tests.benchmarks.jobs.results import write_results
    from tests.benchmarks.jobs.testbed import Testbed

    method = measuring.describe_method()
    # A trial replaces no measurement by itself, and a measurement replaces every trial.
    done = {name for name, result in results.items() if is_trial or (result.method == method and not result.is_trial)}
    jobs = [job for job in chosen if again or job.name not in done]
    if missing := sorted(
        {job.model.file_name for job in jobs if not (programs.model_folder / job.model.file_name).exists()}
    ):
        raise UserError(f"--models {programs.model_folder} lacks {', '.join(missing)}")
    failed_jobs = []
    with tempfile.TemporaryDirectory() as scratch, BenchRunner(progress) as runner:
        testbed = Testbed(programs, runner, Path(scratch), is_trial=is_trial)
        for name, outcome in measuring.measure_jobs(jobs, testbed, method, budget_s, progress):
            if isinstance(outcome, UserError):
                progress(f"{name} failed: {outcome}")
                failed_jobs.append(name)
            else:
                results[name] = outcome
                write_results(results, result_file)
    return failed_jobs
