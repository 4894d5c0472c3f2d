"""Trains SmolLM2-135M with a policy gradient, with torch for the updates and a dspark server for the rollouts.

    python examples/policy_gradient.py

The toy reward asks for lists: it rises with the commas in an answer, up to `WANTED_COMMAS`. The update is REINFORCE,
whose baseline is the mean reward of a prompt's samples, as in GRPO. `train_step` and the loop in `main` are all that a
trainer needs. The rest measures the table at the end. It needs torch and transformers, and about 5 GiB of RAM.
"""

import argparse
import json
import re
import secrets
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer
from transformers.utils import logging

PROMPTS = ["At the market I bought", "The best things in life are", "For the trip we packed", "In the garden there are"]
WANTED_COMMAS = 6
MAX_TOKENS = 24
SAMPLING = {"temperature": 1.0, "top_p": 1.0, "top_k": 0}
"""The sampling parameters of rollouts. They do not truncate, so a sampled token's logprob is the policy's."""
REQUEST_TIMEOUT_S = 900
_STEPS_WITHOUT_WORKER = re.compile(r'target_only_steps_total\{reason="(?:worker_down|no_lease|discarded)"\} (\S+)')


@dataclass
class Rollout:
    prompt_ids: list[int]
    token_ids: list[int]
    logprobs: list[float]
    reward: float


class Server:
    """A client of a dspark server, which has the trainer's key."""

    def __init__(self, url: str, trainer_key: str) -> None:
        self._url = url
        self._headers = {"Content-Type": "application/json", "Authorization": f"Bearer {trainer_key}"}
        self._opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def ask(self, path: str, body: object = None) -> str:
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(self._url + path, data, self._headers)
        with self._opener.open(request, timeout=REQUEST_TIMEOUT_S) as answer:
            return str(answer.read().decode())

    def complete(self, **fields: object) -> Any:
        return json.loads(self.ask("/v1/completions", fields))

    def reload_weights(self, weights_path: str) -> str:
        """Load a checkpoint, and return the `system_fingerprint` that its answers will have."""
        body = {"method": "reload_weights", "kwargs": {"weights_path": weights_path}}
        return str(json.loads(self.ask("/collective_rpc", body))["results"][0]["system_fingerprint"])


@contextmanager
def serving(model: str, folder: Path, options: list[str]) -> Iterator[Server]:
    """Run `dspark serve` during the block, with its checkpoints, its key and its log in `folder`."""
    trainer_key = secrets.token_urlsafe(32)
    key_file = folder / "trainer.key"
    key_file.touch(0o600)
    key_file.write_text(trainer_key)
    log_file = folder / "server.log"
    command = [sys.executable, "-m", "dspark.cli", "serve", model, "--port=0", "--join-listen=off", *options]
    command += [f"--weights-dir={folder}", f"--weights-key-file={key_file}", "--checkpoint-line=commas"]
    with log_file.open("w") as log, subprocess.Popen(command, stdout=log, stderr=log) as process:
        try:
            deadline_s = time.monotonic() + REQUEST_TIMEOUT_S
            while not (ready := re.search(r"^ready: (\S+)\s", log_file.read_text(), re.MULTILINE)):
                if process.poll() is not None or time.monotonic() > deadline_s:
                    sys.exit(f"the server has not started:\n{log_file.read_text()}")
                time.sleep(0.01)
            yield Server(ready[1], trainer_key)
        finally:
            process.terminate()


def roll_out(server: Server, prompts: list[list[int]], samples: int, seed: int) -> tuple[list[Rollout], str]:
    """Return `samples` rollouts for each prompt, from one request, and the fingerprint of the weights behind them."""
    answer = server.complete(
        prompt=prompts, n=samples, max_tokens=MAX_TOKENS, seed=seed, logprobs=0, return_token_ids=True, **SAMPLING
    )
    rollouts = [
        Rollout(
            prompts[choice["index"] // samples],
            choice["token_ids"],
            choice["logprobs"]["token_logprobs"],
            reward=min(choice["text"].count(","), WANTED_COMMAS) / WANTED_COMMAS,
        )
        for choice in answer["choices"]
    ]
    return rollouts, answer["system_fingerprint"]


def train_step(policy: Any, optimizer: torch.optim.Optimizer, rollouts: list[Rollout], samples: int) -> None:
    """Make the rollouts likelier whose rewards exceed the mean of their prompt's."""
    token_count = sum(len(rollout.token_ids) for rollout in rollouts)
    for start in range(0, len(rollouts), samples):
        group = rollouts[start : start + samples]
        rewards = torch.tensor([rollout.reward for rollout in group])
        if not rewards.std():  # equal rewards give no gradient
            continue
        advantages = (rewards - rewards.mean()) / rewards.std()
        answers = [torch.tensor(rollout.token_ids) for rollout in group]
        labels = torch.nn.utils.rnn.pad_sequence(answers, batch_first=True, padding_value=-1)
        prompt = torch.tensor(group[0].prompt_ids).expand(len(group), -1)
        inputs = torch.cat([prompt, labels[:, :-1].clamp(min=0)], dim=1)
        logits = policy(inputs, logits_to_keep=labels.shape[1], use_cache=False).logits
        losses = torch.nn.functional.cross_entropy(
            logits.flatten(0, 1), labels.flatten(), ignore_index=-1, reduction="none"
        )
        (advantages @ losses.view_as(labels).sum(1) / token_count).backward()
    torch.nn.utils.clip_grad_norm_(policy.parameters(), 1.0)
    optimizer.step()
    optimizer.zero_grad()


def save_checkpoint(policy: Any, tokenizer: Any, folder: Path) -> None:
    """Save the policy in bf16, as the published model is. The optimiser goes on with the weights in fp32."""
    weights = {name: weight.detach().bfloat16() for name, weight in policy.named_parameters()}
    policy.save_pretrained(folder, state_dict=weights)
    tokenizer.save_pretrained(folder)


@dataclass
class Measurements:
    """The figures of a run, for its table."""

    logprob_count: int = 0
    differing_logprob_count: int = 0
    reload_times_s: list[float] = field(default_factory=list)
    dspark_times_s: list[float] = field(default_factory=list)
    transformers_times_s: list[float] = field(default_factory=list)
    acceptance_lengths: list[float] = field(default_factory=list)

    def rescore(self, server: Server, rollouts: list[Rollout]) -> None:
        """Have the server score the rollouts as prompts, and count the logprobs that are not exactly equal."""
        texts = [rollout.prompt_ids + rollout.token_ids for rollout in rollouts]
        # A new salt keeps the rollouts' own KV entries out of the comparison.
        answer = server.complete(prompt=texts, max_tokens=0, echo=True, logprobs=0, cache_salt=secrets.token_hex())
        for rollout, choice in zip(rollouts, answer["choices"], strict=True):
            scores = choice["logprobs"]["token_logprobs"][len(rollout.prompt_ids) :]
            pairs = list(zip(rollout.logprobs, scores, strict=True))
            self.logprob_count += len(pairs)
            self.differing_logprob_count += len([pair for pair in pairs if pair[0] != pair[1]])

    def time_transformers(self, policy: Any, tokenizer: Any, samples: int) -> None:
        """Time the same rollouts as one batch of transformers' `generate`."""
        inputs = tokenizer(PROMPTS, return_tensors="pt", padding=True, padding_side="left")
        started_s = time.perf_counter()
        policy.generate(**inputs, do_sample=True, num_return_sequences=samples, max_new_tokens=MAX_TOKENS, **SAMPLING)
        self.transformers_times_s.append(time.perf_counter() - started_s)

    def measure_acceptance(self, server: Server, prompts: list[list[int]]) -> None:
        """Measure the acceptance length of a batch of rollouts, on a server that drafts in every round."""
        counts = server.complete(prompt=prompts, n=4, max_tokens=MAX_TOKENS, seed=0, **SAMPLING)["speculation"]
        self.acceptance_lengths.append(1 + counts["accepted"] / counts["rounds"])

    def print_table(self, rollout_count: int, restart_s: float, steps_without_worker: float) -> None:
        reload_s = statistics.median(self.reload_times_s)
        dspark_rate = rollout_count / statistics.mean(self.dspark_times_s)
        transformers_rate = rollout_count / statistics.mean(self.transformers_times_s)
        first_length, last_length = self.acceptance_lengths
        rows = {
            "rollout logprobs that differ from dspark's own rescoring": (
                f"{self.differing_logprob_count} of {self.logprob_count}"
            ),
            "time for new weights, over a restart": f"{reload_s / restart_s:.2f} ({reload_s:.2f} s, {restart_s:.2f} s)",
            "rounds without drafts because of an update": f"{steps_without_worker:.0f}",
            "rollouts per second, over transformers' `generate`": (
                f"{dspark_rate / transformers_rate:.1f} ({dspark_rate:.1f}, {transformers_rate:.1f})"
            ),
            "acceptance length at the first and the last step": f"{first_length:.2f}, {last_length:.2f}",
        }
        print("\n| | measured |\n|---|---|", *(f"| {name} | {value} |" for name, value in rows.items()), sep="\n")


def count_steps_without_worker(server: Server) -> float:
    """Count the steps that lacked drafts because the worker was down, full or late, whether or not for an update."""
    return sum(map(float, _STEPS_WITHOUT_WORKER.findall(server.ask("/metrics"))))


def parse_arguments() -> tuple[argparse.Namespace, list[str]]:
    parser = argparse.ArgumentParser(description=__doc__, epilog="Further options go to `dspark serve`.")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--steps", type=int, default=10, help="the number of updates, at least 1")
    parser.add_argument("--samples", type=int, default=8, help="the rollouts for each prompt, at least 2")
    parser.add_argument("--learning-rate", type=float, default=2e-4)
    arguments, server_options = parser.parse_known_args()
    if arguments.steps < 1 or arguments.samples < 2:
        parser.error("give at least 1 step and 2 samples")
    return arguments, [f"--slots={len(PROMPTS) * arguments.samples}", "--max-context=128", *server_options]


def main() -> None:
    arguments, server_options = parse_arguments()
    samples = arguments.samples
    logging.disable_progress_bar()
    torch.manual_seed(0)
    tokenizer = AutoTokenizer.from_pretrained(arguments.model)
    policy = AutoModelForCausalLM.from_pretrained(arguments.model, dtype=torch.float32)
    optimizer = torch.optim.Adam(policy.parameters(), lr=arguments.learning_rate, fused=True)
    prompts = tokenizer(PROMPTS)["input_ids"]
    measured = Measurements()

    with tempfile.TemporaryDirectory() as temporary_folder:
        folder = Path(temporary_folder)
        with serving(arguments.model, folder, server_options) as server:
            expected_fingerprint = json.loads(server.ask("/version"))["system_fingerprint"]
            for step in range(arguments.steps + 1):
                started_s = time.perf_counter()
                rollouts, fingerprint = roll_out(server, prompts, samples, seed=step)
                if step in (0, arguments.steps):
                    measured.dspark_times_s.append(time.perf_counter() - started_s)
                    measured.time_transformers(policy, tokenizer, samples)
                if fingerprint != expected_fingerprint:
                    sys.exit(f"the rollouts of step {step} are not from that step's weights")
                measured.rescore(server, rollouts)
                mean_reward = statistics.mean(rollout.reward for rollout in rollouts)
                sample = tokenizer.decode(rollouts[0].prompt_ids + rollouts[0].token_ids)
                print(f"step {step}: reward {mean_reward:.2f}, {sample!r}", flush=True)
                if step == arguments.steps:
                    break

                train_step(policy, optimizer, rollouts, samples)
                save_checkpoint(policy, tokenizer, folder / f"step-{step + 1}")
                started_s = time.perf_counter()
                expected_fingerprint = server.reload_weights(f"step-{step + 1}")
                measured.reload_times_s.append(time.perf_counter() - started_s)
                shutil.rmtree(folder / f"step-{step}", ignore_errors=True)

            steps_without_worker = count_steps_without_worker(server)
            stopped_s = time.perf_counter()
        # A full batch on a CPU is faster without drafts, so the server above has mostly paused them. This one cannot.
        with serving(arguments.model, folder, [*server_options, "--fixed-depth"]) as server:
            restart_s = time.perf_counter() - stopped_s
            measured.measure_acceptance(server, prompts)
            server.reload_weights(f"step-{arguments.steps}")
            measured.measure_acceptance(server, prompts)
            steps_without_worker += count_steps_without_worker(server)
    measured.print_table(len(PROMPTS) * samples, restart_s, steps_without_worker)


if __name__ == "__main__":
    main()
