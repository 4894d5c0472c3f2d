"""Profiles the engine's steps by kernel, in this process and without HTTP.

The steps are first timed without the profiler, which slows the host. *Host time* is the part of that time in which no
kernel runs. A worker's kernels are in another process, so they count as host time.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from copy import replace

from dspark.app.doctor.checks import MismatchError
from dspark.app.serving import model_setup, process_setup, verifier_setup, worker_setup
from dspark.bench.peer_servers import ComparedCapacity
from dspark.process.output import tables
from dspark.startup.settings import DecodingOptions, DraftingOptions, ModelOptions
from dspark.startup.settings.verifier import VerifierOptions
from dspark_spark.engine.api import Delta, GenerateRequest, SamplingParams
from dspark_spark.engine.runner import EngineRunner
from tests.benchmarks.jobs.gpu import timing
from tests.benchmarks.jobs.gpu.catalogue import Drafting, GpuJob, select_jobs
from tests.benchmarks.jobs.gpu.setting import PROFILE, Fields, GpuSetting

PROFILED_JOBS = ["round-1", "round-8", "round-32", "step", "prefill"]
"""The last two run with the drafter loaded, so their kernels include those that write its KV cache."""
_SHOWN_KERNELS = 25
_MAX_NAME_CHARACTERS = 100
_STEPS = 16


def profile_jobs(fields: Fields) -> str:
    """Load the target and the drafter once, and append each job's profile to the page."""
    setting = GpuSetting(**fields)
    jobs = select_jobs(PROFILED_JOBS, setting.is_trial)
    summaries = []
    with _load_engine(setting, timing.find_capacity(jobs)) as runner:
        for job in jobs:
            summary, rows = _profile_job(runner, job, 1 if setting.is_trial else _STEPS)
            summaries.append(f"{job.name}: {summary}")
            with setting.result_file(PROFILE).open("a", encoding="utf-8") as page:
                page.write(f"## {job.title}\n\n{summary}\n\n{tables.as_markdown(rows)}\n\n")
    return "; ".join(summaries)


@contextmanager
def _load_engine(setting: GpuSetting, capacity: ComparedCapacity) -> Iterator[EngineRunner]:
    """Load what `dspark serve --fixed-depth` would, with a worker if it needs one. The caller steps the engine."""
    options = ModelOptions(str(setting.target), setting.device, "bf16", engine=setting.engine)
    options = replace(options, slots=capacity.slots, max_context=capacity.context)
    process_setup.prepare(options)
    options = process_setup.pin_runtime(options)
    speculative = timing.choose_speculative_config(setting, Drafting.FIXED)
    model = model_setup.resolve(options, model_setup.describe(options), speculative, workers=1)
    drafting = DraftingOptions(copy=False, stop_below=0.0)
    decoding = DecodingOptions(
        speculative=speculative, draft_deadline_ms=timing.DRAFT_DEADLINE_MS, adaptive_depth=False
    )
    with worker_setup.local_workers(options, model.pair, 1, drafting, restart=False, log=setting.log) as workers:
        addresses = [worker.endpoint for worker in workers]
        verifier = VerifierOptions(decoding=decoding, drafting=drafting, worker_addresses=addresses)
        runner = verifier_setup.load_spark(model.pair, verifier_setup.spark_settings(model, verifier)).engine
        while workers and runner.link and not runner.link.wait_up(0):
            runner.step()
        yield runner


def _profile_job(runner: EngineRunner, job: GpuJob, step_count: int) -> tuple[str, tables.Rows]:
    if job.is_prefill:
        repetitions = iter(range(3))
        return _profile(lambda: _run_prefills(runner, job, next(repetitions)), 1)
    request_ids = _run_prefills(runner, job, repetition=0)
    profile = _profile(runner.step, step_count)
    for request_id in request_ids:
        runner.cancel(request_id)
    while runner.is_busy:
        runner.step()
    return profile


def _run_prefills(runner: EngineRunner, job: GpuJob, repetition: int) -> list[str]:
    """Submit the job's requests, and step until each has its first token. Return their ids."""
    parameters = SamplingParams(job.temperature, job.top_p, max_tokens=job.answer_tokens, ignore_eos=True)
    deltas: dict[str, list[Delta]] = {}
    for index, prompt in enumerate(job.make_prompts(repetition)):
        request_id = f"{job.name} {repetition} {index}"
        request = GenerateRequest(request_id, tuple(prompt), parameters, speculate=job.drafting is Drafting.FIXED)
        runner.submit(request, deltas.setdefault(request_id, []).append)
    while not all(deltas.values()):
        runner.step()
    if errors := [delta.error for stream in deltas.values() for delta in stream if delta.error]:
        raise MismatchError(errors[0])
    return list(deltas)


def _profile(work: Callable[[], object], count: int) -> tuple[str, tables.Rows]:
    """Return a summary and the longest kernels of one call of `work`, from `count` calls after as many to warm up."""
    import torch
    from torch.profiler import DeviceType, profile

    def time_calls_ms() -> float:
        began_s = time.perf_counter()
        for _ in range(count):
            work()
        torch.cuda.synchronize()
        return 1000 * (time.perf_counter() - began_s) / count

    time_calls_ms()
    total_ms = time_calls_ms()
    with profile() as profiler:
        time_calls_ms()
    events = profiler.key_averages()
    kernels = [(event.self_device_time_total, event) for event in events if event.device_type == DeviceType.CUDA]
    kernel_ms = sum(total_us for total_us, _ in kernels) / count / 1000
    summary = f"{total_ms:.2f} ms, of which {kernel_ms:.2f} in kernels and {total_ms - kernel_ms:.2f} on the host"
    rows = [["kernel" if kernels else "operator on the CPU, since no kernel was seen", "ms", "calls", "µs per call"]]
    shown_events = kernels or [(event.self_cpu_time_total, event) for event in events]
    for total_us, event in sorted(shown_events, key=lambda timed_event: -timed_event[0])[:_SHOWN_KERNELS]:
        figures = [f"{total_us / count / 1000:.3f}", f"{event.count / count:.1f}", f"{total_us / event.count:.1f}"]
        rows.append([f"`{event.key[:_MAX_NAME_CHARACTERS]}`", *figures])
    return summary, rows
