"""Checks dspark's vLLM plugin, which gets drafts from a *worker* process, for `dspark bench report --device`.

vLLM must give the same greedy answers in three set-ups: alone, with the plugin, and after the worker is killed.
It keeps its defaults for compilation and CUDA graphs, listens on loopback, and sends no usage statistics.
"""

import json
import os
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from http.client import HTTPException

import psutil

from dspark.app.doctor.checks import CannotCheckError, DoctorOutcome, DoctorVerdict, MismatchError
from dspark.app.serving.local_worker import LocalWorker, free_port
from dspark.bench import greedy_answers
from dspark.bench.report import format_figures
from dspark.bench.streamed_completions import read_metrics
from dspark.process import http_client
from dspark.process.children import child_processes
from dspark.process.children.child import Child
from dspark.process.hardware import nvidia

_SMALL_SERVER_OPTIONS = ("--max-model-len", "512", "--max-num-seqs", "4", "--gpu-memory-utilization", "0.3")
"""Few sequences need few CUDA graphs. vLLM's default share of the GPU's memory would leave none to the worker."""
_POLL_INTERVAL_S = 0.5
_HTTP_TIMEOUT_S = 30.0
_STOP_TIMEOUT_S = 20.0
_DRAFT_DEADLINE_MS = 10_000


def check_vllm(device: str, target: str, vllm_options: Sequence[str] = ()) -> DoctorOutcome:
    """Compare and time the greedy answers of the three set-ups. The caller's time limit bounds all the waits."""
    environment = os.environ | {"VLLM_NO_USAGE_STATS": "1"}
    if ":" in device:  # such as cuda:1, which becomes the only GPU that vLLM sees
        environment[nvidia.VISIBLE] = nvidia.visible()[int(device.partition(":")[2])]
    arguments = [target, *_SMALL_SERVER_OPTIONS, *vllm_options]
    speed_table = [["vLLM", "tokens/s"]]

    def time_answers(url: str, label: str) -> list[greedy_answers.GreedyAnswer]:
        started_s = time.perf_counter()
        answers = greedy_answers.ask_greedily(url)
        tokens = sum(len(answer.token_ids) for answer in answers)
        speed_table.append([label, *format_figures(tokens / (time.perf_counter() - started_s))])
        return answers

    with _serve(arguments, environment, CannotCheckError, "without the plugin") as url:
        reference = greedy_answers.ask_greedily(url, logprobs=2)  # the top two let `compare` excuse a near-tie
        time_answers(url, "alone")

    worker = LocalWorker(["--target", target, "--device", device, "--slots", "4"], restart=False)
    plugin_options = {"workers": [worker.endpoint], "worker_slots": 4, "draft_deadline_ms": _DRAFT_DEADLINE_MS}
    speculative_config = json.dumps({"method": "dspark_remote", "speculator_options": plugin_options})
    plugin_arguments = [*arguments, "--speculative-config", speculative_config]
    worker.start()
    try:
        worker.wait_ready()  # vLLM fails if the free GPU memory changes during its memory profiling
        with _serve(plugin_arguments, environment, MismatchError, "with the plugin") as url:
            print("waiting for the plugin to reach the worker")
            _wait_until(lambda: read_metrics(url, _HTTP_TIMEOUT_S).total("worker_up") > 0)
            greedy_answers.ask_greedily(url)  # compiles the kernels that verify drafts
            answers = time_answers(url, "with the plugin")
            plugin_comparison = greedy_answers.compare(reference, answers, "with the plugin")
            accepted_count = read_metrics(url, _HTTP_TIMEOUT_S).total("spec_decode_num_accepted_tokens_total")
            if not accepted_count:
                raise MismatchError("vLLM answers with the plugin, but has accepted none of the worker's drafts")
            psutil.Process(worker.pid).kill()
            answers = time_answers(url, "with the worker killed")
            killed_worker_comparison = greedy_answers.compare(reference, answers, "with the worker killed")
    finally:
        worker.stop()
    return DoctorOutcome(
        DoctorVerdict.PASSED,
        f"{plugin_comparison}; {accepted_count:.0f} draft tokens were accepted; {killed_worker_comparison}",
        table=speed_table,
    )


@contextmanager
def _serve(arguments: Sequence[str], environment: dict[str, str], error: type[Exception], label: str) -> Iterator[str]:
    """Run `vllm serve` during the block, and provide its URL. Raises `error` if vLLM exits before it is ready."""
    port = str(free_port())
    url = f"http://127.0.0.1:{port}"
    options = [*arguments, "--host", "127.0.0.1", "--port", port, "--disable-uvicorn-access-log"]
    command = child_processes.module_command("vllm.entrypoints.cli.main", "serve", *options)
    environment = {name: value for name, value in environment.items() if name != "VLLM_API_KEY"}
    print(f"starting vLLM {label}")
    server = Child(command, has_link=False, stdin=subprocess.DEVNULL, env=environment)  # no heartbeat link to vLLM

    def is_ready() -> bool:
        if server.has_ended:
            raise error(f"vLLM does not start {label} ({server.explain_end()})")
        with (
            suppress(OSError, HTTPException),
            http_client.request(f"{url}/health", timeout_s=_HTTP_TIMEOUT_S) as response,
        ):
            return response.status == 200
        return False

    try:
        _wait_until(is_ready)
        yield url
    finally:
        server.stop(_STOP_TIMEOUT_S)


def _wait_until(condition: Callable[[], bool]) -> None:
    while not condition():
        time.sleep(_POLL_INTERVAL_S)
