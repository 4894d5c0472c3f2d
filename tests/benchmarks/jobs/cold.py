"""The workloads that include the start. The model's file is in the page cache, and dspark has run with it before.

A dspark command is timed until it exits. A server, which every peer is, is timed until its last answer.
"""

import json
import subprocess
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from dspark.bench.peer_servers import START_TIMEOUT_S, ChildServer
from dspark.bench.processes import process_tree
from dspark.bench.streamed_completions import Body
from dspark.errors import UserError
from dspark.process.files import derived_cache
from dspark.training.held_out import PROMPT_SETS, chat
from tests.benchmarks import server_memory
from tests.benchmarks.jobs.testbed import Arm, Job, Sample, Testbed, time_requests
from tests.support.process_status import peak_rss_kib

_MEMORY_POLL_S = 0.1
_FIRST_TOKEN: Body = {**chat("Hi"), "max_tokens": 1, "temperature": 0}
_REACHED_LIMIT = "--max-tokens allows more"
"""What `dspark run` says when it has written all the tokens that it may."""


class ColdWorkload(ABC):
    """Requests for which every arm starts anew."""

    def make_bodies(self, testbed: Testbed, run: int) -> Sequence[Body]:
        return [_FIRST_TOKEN]

    @abstractmethod
    def time_build(self, server: ChildServer, job: Job, testbed: Testbed, bodies: Sequence[Body]) -> Sample:
        """Time a build of dspark. `server` is not running, and has the build's program and environment."""

    def create_arms(self, job: Job, testbed: Testbed) -> list[Arm]:
        testbed.share({})
        builds = testbed.create_builds(job)
        for name, server in builds.items():
            # No build may find what another has stored, nor a server of the user's.
            folder = str(testbed.scratch_folder / name)
            server.child.environment |= {derived_cache.FOLDER_VARIABLE: folder, "XDG_STATE_HOME": folder}
            server.child.environment["PYTHONDONTWRITEBYTECODE"] = ""

        def time_arm(server: ChildServer, bodies: Sequence[Body]) -> Sample:
            if server in builds.values():
                return self.time_build(server, job, testbed, bodies)
            return _time_server(server, bodies)

        def measure(server: ChildServer, run: int) -> Sample:
            return time_arm(server, self.make_bodies(testbed, run))

        return [
            Arm(name, partial(time_arm, server, [_FIRST_TOKEN]), partial(measure, server))
            for name, server in (builds | testbed.create_peers(job)).items()
        ]


class ServerStart(ColdWorkload):
    """`dspark serve`, until its first token."""

    def time_build(self, server: ChildServer, job: Job, testbed: Testbed, bodies: Sequence[Body]) -> Sample:
        return _time_server(server, bodies)


@dataclass(frozen=True)
class RunOnce(ColdWorkload):
    """`dspark run`, for `max_tokens` of the answer to `question`. Its drafter loads only after the second token."""

    question: str
    max_tokens: int

    def make_bodies(self, testbed: Testbed, run: int) -> Sequence[Body]:
        sampling = {"max_tokens": testbed.scale(self.max_tokens), "temperature": 0, "ignore_eos": True}
        return [chat(self.question) | sampling]

    def time_build(self, server: ChildServer, job: Job, testbed: Testbed, bodies: Sequence[Body]) -> Sample:
        (body,) = bodies
        words = ["run", str(testbed.model_file(job)), body["messages"][-1]["content"], "--temperature", "0"]
        command = [server.child.command[0], *words, "--max-tokens", str(body["max_tokens"])]
        return _time_command(command, server.child.environment, expected_text=_REACHED_LIMIT)


@dataclass(frozen=True)
class Batch(ColdWorkload):
    """`dspark run-batch` with a file of greedy chats."""

    chat_count: int
    max_tokens: int

    def make_bodies(self, testbed: Testbed, run: int) -> Sequence[Body]:
        texts = PROMPT_SETS["people"]
        count = testbed.scale(self.chat_count)
        sampling = {"max_tokens": testbed.scale(self.max_tokens), "temperature": 0, "ignore_eos": True}
        return [chat(texts[(run * count + number) % len(texts)]) | sampling for number in range(count)]

    def time_build(self, server: ChildServer, job: Job, testbed: Testbed, bodies: Sequence[Body]) -> Sample:
        requests = testbed.scratch_folder / "requests.jsonl"
        replies = testbed.scratch_folder / "replies.jsonl"
        _write_batch(bodies, requests)
        replies.unlink(missing_ok=True)
        config = testbed.scratch_folder / "batch.yaml"
        options = {"slots": job.capacity.slots, "max-context": job.capacity.context, "enable-prefix-caching": False}
        config.write_text(json.dumps(options), "utf-8")
        words = ["run-batch", "-i", str(requests), "-o", str(replies), "--model", str(testbed.model_file(job))]
        return _time_command([server.child.command[0], *words, "--config", str(config)], server.child.environment)


def _write_batch(bodies: Sequence[Body], file: Path) -> None:
    lines = [
        json.dumps({"custom_id": str(number), "method": "POST", "url": "/v1/chat/completions", "body": body})
        for number, body in enumerate(bodies)
    ]
    file.write_text("\n".join(lines) + "\n", "utf-8")


def _time_server(server: ChildServer, bodies: Sequence[Body]) -> Sample:
    started_s = time.perf_counter()
    try:
        server.start()
        time_requests(server, bodies)
        return Sample(time.perf_counter() - started_s, server_memory.peak_mib(server))
    finally:
        server.stop()


def _time_command(command: Sequence[str], environment: Mapping[str, str], expected_text: str = "") -> Sample:
    """Run a command, which must print `expected_text`. Raises UserError.

    Its processes' peaks are polled, because they can only be read while the processes live.
    """
    peak_kib_by_pid: dict[int, int] = {}
    has_ended = threading.Event()

    def poll_memory() -> None:
        while not has_ended.wait(_MEMORY_POLL_S):
            for pid in process_tree(process.pid):
                peak_kib_by_pid[pid] = max(peak_rss_kib(pid), peak_kib_by_pid.get(pid, 0))

    started_s = time.perf_counter()
    with subprocess.Popen(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, env=environment
    ) as process:
        poller = threading.Thread(target=poll_memory)
        poller.start()
        try:
            output, _ = process.communicate(timeout=START_TIMEOUT_S)
            seconds = time.perf_counter() - started_s
        except subprocess.TimeoutExpired as error:
            raise UserError(str(error)) from None
        finally:
            process.kill()
            has_ended.set()
            poller.join()
    text = output.decode("utf-8", "replace")
    if process.returncode or expected_text not in text:
        raise UserError(f"{command[0]} did not do the job, and ended with {process.returncode}:\n{text}")
    return Sample(seconds, sum(peak_kib_by_pid.values()) / 1024)
