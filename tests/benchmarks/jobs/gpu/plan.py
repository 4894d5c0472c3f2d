"""Orders the work on a GPU, with the most valuable first, and runs it as a report of `dspark bench report --device`."""

import re
from collections.abc import Iterator, Sequence
from copy import replace
from functools import partial
from pathlib import Path

import msgspec
import typer

from dspark.app.doctor.checks import DoctorCheck
from dspark.bench import device_plan
from dspark.bench.device_plan import DeviceCheckGroup, DeviceCheckStep
from dspark.bench.device_report import DeviceReport
from dspark.bench.options import progress
from dspark.errors import UserError
from dspark.process.children.signals import exit_on_signals
from dspark.random_models.random_gguf import published_sizes_of
from tests.benchmarks.jobs.gpu.catalogue import JOBS, LOCAL_ROUND, SAMPLED_STEP, USELESS_DRAFTER, WORKER_ROUND, Drafting
from tests.benchmarks.jobs.gpu.setting import PAGE, RESULT_FILES, TABLE, GpuSetting
from tests.benchmarks.llama_servers import LLAMA, find_program

TIMED_JOBS = tuple(job.name for job in JOBS)
ALL_JOBS = ("tests", "doctor", "smollm2", *TIMED_JOBS, "profile", "chat")
_SMOLLM2_TIMING_S = 3.0


def choose_jobs(names: Sequence[str]) -> set[str]:
    """Return the jobs that `--job` names, or all. `timings` stands for all timed jobs. Raises UserError."""
    if unknown := [name for name in names if name not in (*ALL_JOBS, "timings")]:
        raise UserError(f"--job {unknown[0]}: with --device, name timings, or one of {', '.join(ALL_JOBS)}")
    chosen = set(names or ALL_JOBS)
    if "timings" in chosen:
        chosen.update(TIMED_JOBS)
    for job, baseline in ((USELESS_DRAFTER, SAMPLED_STEP), (WORKER_ROUND, LOCAL_ROUND)):
        if job.name in chosen:
            chosen.add(baseline.name)
    return chosen


def _plan_step(setting: GpuSetting, title: str, function: str, limit_s: float, **arguments: object) -> DeviceCheckStep:
    arguments["fields"] = msgspec.structs.asdict(setting)
    return DeviceCheckStep(DoctorCheck(title, f"{__package__}.{function}", arguments, limit_s))


def plan_steps(setting: GpuSetting, chosen: set[str], llama_server: str | None) -> Iterator[DeviceCheckStep]:
    step = partial(_plan_step, setting)
    if "tests" in chosen:
        yield step("the GPU tests", "checks:run_tests", 180)
    if "doctor" in chosen:
        yield step("doctor's checks", "checks:run_doctor", 240)
    if "smollm2" in chosen:
        server = device_plan.plan_smollm2_server(setting.device, setting.engine)
        arguments = {**server.check.arguments, "timing_s": _SMOLLM2_TIMING_S}
        yield replace(server, check=replace(server.check, arguments=arguments))
    jobs = [job for job in JOBS if job.name in chosen]
    if jobs or "profile" in chosen:
        yield step("bandwidth, and the random models", "models:prepare", 300)
    for drafting in Drafting:
        if names := [job.name for job in jobs if job.drafting is drafting]:
            yield step(f"timings {drafting}", "timing:time_dspark", 300, names=names)
    if "profile" in chosen:
        yield step("profiles by kernel", "kernel_profile:profile_jobs", 300)
    # llama.cpp gives every slot the whole context, so the long prompt and the many streams cannot share a server.
    peer_jobs = [job for job in jobs if job.drafting is Drafting.NONE] if llama_server else []
    for streams in sorted({job.streams for job in peer_jobs}):
        names = [job.name for job in peer_jobs if job.streams == streams]
        yield step(f"llama.cpp on {', '.join(names)}", "timing:time_llama", 120, names=names, program=llama_server)
    if "chat" in chosen:
        yield step("a real pair's chat", "real_pair:time_chats", 180, program=llama_server)


def check_gpu(setting: GpuSetting, job_names: Sequence[str], llama_server: str | None, limit_s: float) -> bool:
    """Run the chosen jobs within `limit_s`, show the results, and return whether they have passed. Raises UserError."""
    if not re.fullmatch(r"cuda(:[0-9]+)?", setting.device):
        raise UserError(f"--device {setting.device}: use cuda, or one GPU such as cuda:1")
    published_sizes_of(setting.sizes, layers=None)
    llama_program = find_program(LLAMA, llama_server) if llama_server else None
    steps = list(plan_steps(setting, choose_jobs(job_names), llama_program))
    try:
        Path(setting.result_folder).mkdir(parents=True, exist_ok=True)
        for name in RESULT_FILES:  # an earlier run's figure must not pass for this one's
            setting.result_file(name).unlink(missing_ok=True)
    except OSError as error:
        raise UserError(f"{setting.result_folder}: {error.strerror}: name a folder that can be written") from None
    group = DeviceCheckGroup(setting.engine, device_plan.plan_torch_gpu_listing(setting.device), steps)
    report = DeviceReport(setting.device, None, limit_s, [group])
    with exit_on_signals():
        report.run(setting.result_file(PAGE), progress)
    if (table := setting.result_file(TABLE)).exists():
        typer.echo(table.read_text("utf-8"))
    typer.echo(f"{report.describe_verdict()} The results are in {setting.result_folder}")
    return report.has_passed
