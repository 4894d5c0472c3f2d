"""Times the jobs through HTTP, on dspark and on llama.cpp.

A step's time is taken only while all streams decode: from the last first token until the first stream ends. So it
holds neither a prefill nor a smaller batch.
"""

import json
import os
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from copy import replace
from itertools import accumulate
from statistics import mean, median

from dspark.app.doctor.checks import MismatchError
from dspark.app.serving.local_worker import START_TIMEOUT_S, LocalWorker
from dspark.bench import served_drafts
from dspark.bench.peer_servers import NO_DRAFTS, ComparedCapacity, RunningBenchServer
from dspark.bench.streamed_completions import TimedCompletion, call
from dspark.errors import UserError
from tests.benchmarks.jobs.gpu import figures, models
from tests.benchmarks.jobs.gpu.catalogue import Drafting, GpuJob, select_jobs
from tests.benchmarks.jobs.gpu.figures import OWN, Timing
from tests.benchmarks.jobs.gpu.setting import Fields, GpuSetting
from tests.benchmarks.llama_servers import LLAMA, LlamaServer, Peer

DRAFT_DEADLINE_MS = 10_000
"""A deadline that no worker misses, so that each step at a fixed depth verifies drafts."""
_OTHER_SAMPLERS_OFF = {"top_k": 0, "min_p": 0, "repetition_penalty": 1}
"""The servers' defaults differ."""
_PREFILL_REPETITIONS = 3
_WARM_UP_SHARE = 4
"""A warm-up has the job's prompts, and this many times fewer answer tokens."""
_LLAMA_OPTIONS = ("--ubatch-size", "2048")
"""A GPU prefills faster in large batches."""
_ALL_LAYERS_ON_ONE_GPU = {"LLAMA_ARG_N_GPU_LAYERS": "999", "LLAMA_ARG_SPLIT_MODE": "none"}


def choose_speculative_config(setting: GpuSetting, drafting: Drafting) -> str:
    return NO_DRAFTS if drafting is Drafting.NONE else json.dumps({"method": "dspark", "model": str(setting.drafter)})


def find_capacity(jobs: Sequence[GpuJob]) -> ComparedCapacity:
    return ComparedCapacity(max(job.streams for job in jobs), max(job.context_tokens for job in jobs))


def time_dspark(fields: Fields, names: list[str]) -> str:
    """Time one server's start, and on it the jobs with these names, which all draft alike."""
    setting = GpuSetting(**fields)
    jobs = select_jobs(names, setting.is_trial)
    drafting = jobs[0].drafting
    arguments = [*find_capacity(jobs).arguments(str(setting.target)), "--dtype", "bf16"]
    arguments += ["--engine", setting.engine, "--device", setting.device]
    arguments += ["--speculative-config", choose_speculative_config(setting, drafting)]
    if drafting.has_fixed_depth:
        arguments += ["--fixed-depth", "--no-prompt-lookup", "--draft-deadline-ms", str(DRAFT_DEADLINE_MS)]
    began_s = time.perf_counter()
    with ExitStack() as stack:
        if drafting is Drafting.WORKER:
            # It starts first, because the server takes most of the GPU's memory.
            arguments += ["--workers", "0", "--worker", stack.enter_context(_run_worker(setting))]
        arguments += setting.serve_arguments
        url = stack.enter_context(served_drafts.serve(arguments, setting.log, is_verbose=True))
        server = RunningBenchServer(OWN, url)
        _ask(server, replace(jobs[0], streams=1, prompt_tokens=8, answer_tokens=1), repetition=0)
        start_s = time.perf_counter() - began_s
        figures.save_start(setting, f"{OWN} {drafting}", start_s)
        summary = _time_jobs(setting, server, OWN, jobs)
        facts = call(url, "/version")["engine"]
    setting.log(f"the engine's facts: {facts}")
    # If its drafter dies, a server goes on without it, and would look fast.
    if drafting is not Drafting.NONE and facts["worker"] != "up":
        raise MismatchError(f"the server has lost its drafter: {facts.get('worker_error', 'see its output')}")
    return f"with the kernels {facts.get('kernels')}, the first token comes after {start_s:.0f} s; {summary}"


@contextmanager
def _run_worker(setting: GpuSetting) -> Iterator[str]:
    """Run a worker on the GPU during the block, and provide its address on loopback."""
    arguments = [str(setting.target), "--drafter", str(setting.drafter), "--device", setting.device, "--dtype", "bf16"]
    worker = LocalWorker(arguments, restart=False, log=setting.log, scheme="plain+tcp")
    worker.start()
    try:
        worker.wait_ready(START_TIMEOUT_S)
        yield worker.endpoint
    finally:
        worker.stop()


def time_llama(fields: Fields, names: list[str], program: str) -> str:
    """Time jobs without drafts on one llama-server, with the same GGUF."""
    setting = GpuSetting(**fields)
    jobs = select_jobs(names, setting.is_trial)
    gpu_index = setting.device.partition(":")[2] or "0"
    peer = Peer(LLAMA, program, _LLAMA_OPTIONS)
    server = LlamaServer(peer, setting.target, os.process_cpu_count() or 1, find_capacity(jobs))
    server.child.environment |= _ALL_LAYERS_ON_ONE_GPU | {"LLAMA_ARG_MAIN_GPU": gpu_index}
    try:
        server.start()
        return _time_jobs(setting, server, LLAMA.name, jobs)
    finally:
        setting.log(server.child.with_last_lines(f"({server.version}) has said"))
        server.stop()


def _time_jobs(setting: GpuSetting, server: RunningBenchServer, program: str, jobs: Sequence[GpuJob]) -> str:
    """Time and save each job. Raise MismatchError after the last, if one has failed."""
    summaries = []
    has_failed = False
    for job in jobs:
        try:
            timing = _time_prefill(server, job) if job.is_prefill else _time_decoding(server, job, setting)
        except UserError as error:
            summaries.append(f"{job.name} has failed: {error}")
            has_failed = True
        else:
            figures.save_timing(setting, job.name, program, timing)
            summaries.append(f"{job.name}: {timing.ms:.2f} ms")
        setting.log(f"{program}, {summaries[-1]}")
    if has_failed:
        raise MismatchError("; ".join(summaries))
    return "; ".join(summaries)


def _ask(server: RunningBenchServer, job: GpuJob, repetition: int) -> list[TimedCompletion]:
    fields = {"max_tokens": job.answer_tokens, "temperature": job.temperature, "top_p": job.top_p, "ignore_eos": True}
    answers = server.ask_at_once(
        [{**_OTHER_SAMPLERS_OFF, **fields, "prompt": prompt} for prompt in job.make_prompts(repetition)]
    )
    if lengths := {answer.completion_tokens for answer in answers} - {job.answer_tokens}:
        raise UserError(f"an answer has {min(lengths)} tokens instead of {job.answer_tokens}")
    return answers


def _time_prefill(server: RunningBenchServer, job: GpuJob) -> Timing:
    _warm_up, *answers = (_ask(server, job, repetition)[0] for repetition in range(1 + _PREFILL_REPETITIONS))
    ttft_s = median(answer.ttft_s for answer in answers)
    return Timing(1000 * ttft_s, job.prompt_tokens / ttft_s)


def _time_decoding(server: RunningBenchServer, job: GpuJob, setting: GpuSetting) -> Timing:
    _ask(server, replace(job, answer_tokens=job.answer_tokens // _WARM_UP_SHARE), repetition=0)
    began_s = time.perf_counter()
    began_cpu_s = time.thread_time()
    answers = _ask(server, job, repetition=1)
    client_cores = (time.thread_time() - began_cpu_s) / (time.perf_counter() - began_s)
    steps = sum(map(_count_steps, answers))
    drafts_per_step = sum(answer.speculation.get("verified", 0) for answer in answers) / steps
    if job.drafting.has_fixed_depth and not drafts_per_step:
        raise UserError("the server has verified no drafts")
    # A trial's answers are so short that one may end before the other begins.
    step_s = measure_step_s(answers[:1] if setting.is_trial else answers)
    tokens_per_step = job.streams * sum(answer.completion_tokens - 1 for answer in answers) / steps
    read_bytes = models.count_read_bytes(job, setting)
    return Timing(1000 * step_s, tokens_per_step / step_s, read_bytes, drafts_per_step, client_cores)


def _count_steps(answer: TimedCompletion) -> int:
    """Return the steps after an answer's first token."""
    return int(answer.completion_tokens - 1 - answer.speculation.get("accepted", 0))


def measure_step_s(answers: Sequence[TimedCompletion]) -> float:
    """Return the mean time of a step while all `answers` were decoding. Raises UserError if they never were."""
    arrivals_s = [list(accumulate(answer.gaps_s, initial=answer.began_s + answer.ttft_s)) for answer in answers]
    first_s = max(stream[0] for stream in arrivals_s)
    last_s = min(stream[-1] for stream in arrivals_s)
    if last_s <= first_s:
        raise UserError("the streams never decoded at the same time")
    step_counts = []
    for answer, stream in zip(answers, arrivals_s, strict=True):
        # A server that falls behind may send several steps' tokens in one event.
        steps_per_event = _count_steps(answer) / len(answer.gaps_s)
        step_counts.append(steps_per_event * sum(first_s < arrival_s <= last_s for arrival_s in stream))
    return (last_s - first_s) / mean(step_counts)
