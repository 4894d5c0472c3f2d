"""Starts vLLM in the rig. DSPARK_VLLM_RIG names the directory that `vllm-cpu-rig.sh` has filled."""

import json
import os
import random
import signal
import subprocess
from contextlib import contextmanager, suppress
from pathlib import Path

import httpx
import pytest
import torch
from prometheus_client.parser import text_string_to_metric_families

from dspark.app.serving.local_worker import LocalWorker, free_port
from dspark.models.engines.on_torch.loading import load_target, read_weights
from dspark.models.segments import Segment
from dspark.targets.source import open_target
from tests.conftest import worker_arguments
from tests.support.processes import wait_until

RIG = os.environ.get("DSPARK_VLLM_RIG")
NEEDS_RIG = [pytest.mark.slow, pytest.mark.skipif(not RIG, reason="needs DSPARK_VLLM_RIG: see docs/guides/vllm.md")]
ROOT = Path(__file__).parents[2]

PROMPTS = [random.Random(i).choices(range(256), k=5 + 9 * i) for i in range(10)]
"""The longest take two chunks."""
PATIENCE_S = 1500
SMALL = (
    "--dtype",
    "float32",
    "--enforce-eager",
    "--max-model-len",
    128,
    "--max-num-seqs",
    4,
    "--max-num-batched-tokens",
    64,
    "--block-size",
    32,
    "--disable-uvicorn-access-log",
)
ACCEPTED = "spec_decode_num_accepted_tokens_total"
VERIFIED = "spec_decode_num_verified_tokens_total"


class Server:
    def __init__(self, http, worker):
        self.http, self.worker = http, worker

    @staticmethod
    def body(prompts, tokens, **more):
        usual = {"temperature": 0, "ignore_eos": True, "return_token_ids": True}
        return {"prompt": prompts, "max_tokens": tokens, **usual, **more}

    def complete(self, prompts, tokens=12, **more):
        reply = self.http.post("/v1/completions", json=self.body(prompts, tokens, **more))
        assert reply.is_success, reply.text
        return [choice["token_ids"] for choice in reply.json()["choices"]]

    def stream(self, prompt, tokens, **more):
        with self.http.stream("POST", "/v1/completions", json=self.body(prompt, tokens, stream=True, **more)) as reply:
            for line in reply.iter_lines():
                if line.startswith("data: {"):
                    yield json.loads(line[6:])["choices"][0]["token_ids"]

    def count(self, name, *labels):
        families = text_string_to_metric_families(self.http.get("/metrics").text)
        samples = (sample for family in families for sample in family.samples if sample.name == name)
        return sum(sample.value for sample in samples if set(labels) <= set(sample.labels.values()))


def vllm(target, *options, speculative=None, worker=None):
    port = free_port()
    config = ("--speculative-config", json.dumps(speculative)) if speculative else ()
    address = ("--host", "127.0.0.1", "--port", port)
    return in_rig(["vllm", "serve", target, *address, *SMALL, *options, *config], port, worker)


def rig_command(*command):
    """Return a command line that runs in the rig with this checkout's code, whichever checkout has made the rig."""
    folders = [str(ROOT / folder) for folder in ("", "proto", "spark", "workers")]
    if lent_packages := os.environ.get("PYTHONPATH"):
        folders.append(lent_packages)
    import_path = os.pathsep.join(folders)
    return ["env", f"PYTHONPATH={import_path}", "sh", "-c", '. "$0/env.sh" && exec "$@"', RIG, *map(str, command)]


@contextmanager
def in_rig(command, port, worker=None):
    process = subprocess.Popen(rig_command(*command), process_group=0)

    def answers():
        assert process.poll() is None, "vLLM has ended"
        with suppress(httpx.TransportError):
            return http.get("/health").is_success

    try:
        with httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=PATIENCE_S, trust_env=False) as http:
            wait_until(answers, PATIENCE_S, interval_s=1)
            yield Server(http, worker)
    finally:
        process.terminate()
        with suppress(subprocess.TimeoutExpired):
            process.wait(60)
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)


def remote(pair, address, method="greedy", depth=3, plugin=None):
    own = {"workers": [address], "drafter": str(pair.drafter), "draft_deadline_ms": 20_000}
    return {
        "method": "dspark_remote",
        "num_speculative_tokens": depth,
        "draft_sample_method": method,
        "speculator_options": own | (plugin or {}),
    }


@contextmanager
def with_plugin(pair, *options, method="greedy", depth=3, plugin=None, worker_pair=None, **of_worker):
    arguments = worker_arguments(worker_pair or pair, **{"dtype": "fp32"} | of_worker)
    worker = LocalWorker([*arguments, "--no-copy"], restart=True)
    worker.start()
    speculative = remote(pair, worker.endpoint, method, depth, plugin)
    try:
        with vllm(pair.target, *options, speculative=speculative, worker=worker) as server:
            worker.wait_ready(PATIENCE_S)
            wait_until(lambda: server.count("dspark:worker_up"), PATIENCE_S, interval_s=1)
            yield server
            print(*(line for line in server.http.get("/metrics").text.splitlines() if is_shown(line)), sep="\n")
            assert server.count(f"dspark:{ACCEPTED}") > 0
            assert server.count("dspark:target_only_steps_total", "plugin_error") == 0
    finally:
        worker.stop()


def is_shown(line):
    return line.startswith(("dspark:", "vllm:spec", "vllm:num_pre")) and "_total" in line and not line.endswith(" 0.0")


def logits_of(pair, text):
    """Compute the logits with dspark's reference network."""
    source = open_target(str(pair.target))
    model = load_target(source, device="cpu", dtype=torch.float32)
    hidden = model.forward(model.new_cache(1, len(text)), [Segment(0, 0, text)]).hidden
    return hidden @ dict(read_weights(source))["lm_head.weight"].T


def check_greedy(pair, prompts, answers, tokens=12):
    for prompt, answer in zip(prompts, answers, strict=True):
        assert answer == logits_of(pair, prompt + answer)[-1 - tokens : -1].argmax(-1).tolist()


def in_python(script, *arguments):
    """What a script of this folder prints in the rig as its line of JSON."""
    command = rig_command("python", Path(__file__).parent / script, *arguments)
    printed = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
    return json.loads(next(line for line in printed.splitlines() if line.startswith('{"')))
