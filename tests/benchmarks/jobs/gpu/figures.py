"""Stores each timing at once, in JSON and as a table. Only one process writes at a time."""

import msgspec

from dspark.process.files import shared_files
from dspark.process.output import tables
from tests.benchmarks.jobs.gpu.catalogue import JOBS, LOCAL_ROUND, SAMPLED_STEP, USELESS_DRAFTER, WORKER_ROUND
from tests.benchmarks.jobs.gpu.setting import FIGURES, TABLE, GpuSetting

OWN = "dspark"


class Timing(msgspec.Struct, frozen=True):
    """A job's figure on one program. A prefill has no `read_bytes`, since bandwidth does not limit it."""

    ms: float
    tokens_s: float
    read_bytes: int = 0
    drafts_per_step: float = 0.0
    client_cores: float = 0.0
    """The CPU time of the load generator over the job's duration. Near 1, it may have been the bottleneck."""


class Figures(msgspec.Struct):
    """All figures of a run. `timings` is keyed by job and program, and `starts_s` by the server's description."""

    bandwidth_bytes_s: float = 0.0
    timings: dict[str, dict[str, Timing]] = {}
    starts_s: dict[str, float] = {}


def read(setting: GpuSetting) -> Figures:
    file = setting.result_file(FIGURES)
    return msgspec.json.decode(file.read_bytes(), type=Figures) if file.exists() else Figures()


def save_bandwidth(setting: GpuSetting, bandwidth_bytes_s: float) -> None:
    figures = read(setting)
    figures.bandwidth_bytes_s = bandwidth_bytes_s
    _write(setting, figures)


def save_timing(setting: GpuSetting, job_name: str, program: str, timing: Timing) -> None:
    figures = read(setting)
    figures.timings.setdefault(job_name, {})[program] = timing
    _write(setting, figures)


def save_start(setting: GpuSetting, server: str, start_s: float) -> None:
    figures = read(setting)
    figures.starts_s[server] = start_s
    _write(setting, figures)


def _write(setting: GpuSetting, figures: Figures) -> None:
    shared_files.replace_text(setting.result_file(FIGURES), msgspec.json.encode(figures).decode())
    warning = "A trial has a tiny model and tiny jobs, so its figures mean nothing.\n\n" if setting.is_trial else ""
    shared_files.replace_text(setting.result_file(TABLE), warning + as_page(figures))


def as_page(figures: Figures) -> str:
    """Return the table of the jobs, and a line for each other figure, in Markdown."""
    rows = [["job", "program", "ms", "tokens/s", "share of the bandwidth", "drafts per step", "client's cores"]]
    for job in JOBS:
        for program, timing in figures.timings.get(job.name, {}).items():
            share = timing.read_bytes / (timing.ms / 1000) / figures.bandwidth_bytes_s
            speed = [f"{timing.ms:.2f}", f"{timing.tokens_s:.0f}", f"{share:.0%}" if share else "-"]
            rows.append([job.title, program, *speed, f"{timing.drafts_per_step:.1f}", f"{timing.client_cores:.2f}"])
    lines = [f"- bandwidth of a copy: {figures.bandwidth_bytes_s / 1e9:.0f} GB/s"]
    useless, baseline = (figures.timings.get(job.name, {}).get(OWN) for job in (USELESS_DRAFTER, SAMPLED_STEP))
    if useless and baseline:
        lines.append(f"- speed with a useless drafter, over none: {useless.tokens_s / baseline.tokens_s:.3f}")
    remote, local = (figures.timings.get(job.name, {}).get(OWN) for job in (WORKER_ROUND, LOCAL_ROUND))
    if remote and local:
        lines.append(f"- what a worker over loopback adds to a round: {remote.ms - local.ms:.2f} ms")
    for server, start_s in figures.starts_s.items():
        lines.append(f"- from the command to the first token, {server}: {start_s:.1f} s")
    return "\n".join([tables.as_markdown(rows), "", *lines, ""])
