"""Measures what trained drafters gain, and makes the inputs of those measurements.

    python -m tests.benchmarks.bench_training log FILE [--requests N]
    python -m tests.benchmarks.bench_training random-layers OPTIONS_OF_DSPARK_TRAIN...
    python -m tests.benchmarks.bench_training chat TARGET DRAFTER... [--llama-server PROGRAM] [-- OPTIONS_OF_SERVE...]
    python -m tests.benchmarks.bench_training held-out FILE TARGET DRAFTER... [-- OPTIONS_OF_SERVE...]

`log` writes the requests of `support_log`, for `dspark train --prompts` and `dspark bench spec --requests`.

`random-layers` is `dspark train`, except that the drafter starts from random layers even if the target's could be
copied. That compares the two kinds of first weights on one target.

`chat` serves the target with each drafter, and asks all servers the held-out chat questions in a shuffled order, at
temperature 0. It prints the acceptance lengths, their ratios to the first drafter's, and the speeds. With
`--llama-server`, that program serves the drafters that are GGUF files. It always drafts a whole block, so give dspark
`--fixed-depth` beside it.

`held-out` counts the acceptance lengths on all held-out requests of a log, with whole blocks of drafts. Nothing is
timed, so unlike `dspark bench spec --requests` it needs no idle machine.
"""

import argparse
import json
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import patch

from dspark import cli
from dspark.app.serving import standalone
from dspark.bench.cases import TARGET_ONLY, WARM_UP_TOKENS
from dspark.bench.peer_servers import ComparedCapacity, DsparkServer
from dspark.bench.record import pooled, pooled_ratio
from dspark.bench.runner import BenchArm, BenchRunner, order_arms
from dspark.bench.streamed_completions import call
from dspark.training.held_out import PROMPT_SETS
from dspark.training.request_file import first_request, read_request_file
from tests.benchmarks.llama_servers import LLAMA, LlamaServer, Peer
from tests.benchmarks.support_log import write_log

CAPACITY = ComparedCapacity(slots=1, context=1024)
LOG_CAPACITY = ComparedCapacity(slots=2, context=2048)
UNTIMED = ("--fixed-depth", "--draft-deadline-ms", "60000", "--enable-prefix-caching")
LLAMA_MODE = "draft-dspark --spec-draft-n-max 5 --spec-draft-p-min 0"
ANSWER_TIMEOUT_S = 600


@dataclass(frozen=True)
class TimedAnswer:
    tokens: int
    decode_steps: int
    seconds: float

    @property
    def tokens_per_step(self):
        """Return the numerator and the denominator of the acceptance length. The prefill gives the first token."""
        return self.tokens - 1, self.decode_steps

    @property
    def tokens_per_second(self):
        return self.tokens, self.seconds


def ask(arm, prompt_ids, max_tokens):
    body = {"prompt": prompt_ids, "temperature": 0, "max_tokens": max_tokens, "cache_prompt": False, **arm.fields}
    return send(arm.server, "/v1/completions", body)


def send(server, path, body):
    began_s = time.perf_counter()
    reply = call(server.url, path, body, ANSWER_TIMEOUT_S)
    seconds = time.perf_counter() - began_s
    tokens = reply["usage"]["completion_tokens"]
    if isinstance(server, LlamaServer):
        decode_steps = tokens - 1 - reply["timings"].get("draft_n_accepted", 0)
    else:  # a step may also yield tokens that a grammar forces, which are no accepted drafts
        decode_steps = reply["speculation"]["rounds"] + reply["speculation"]["target_only_steps"]
    return TimedAnswer(tokens, decode_steps, seconds)


def make_server(options, drafter, serve_options):
    if options.llama_server and drafter.endswith(".gguf"):
        peer = Peer.of(LLAMA, options.llama_server, "", [LLAMA_MODE], Path(drafter))
        return LlamaServer(peer, Path(options.target), len(os.sched_getaffinity(0)), CAPACITY, mode=LLAMA_MODE)
    return DsparkServer(drafter, options.target, json.dumps({"model": drafter}), CAPACITY, serve_options)


def compare_in_chat(options, serve_options):
    drafting_arms = [BenchArm(drafter, make_server(options, drafter, serve_options)) for drafter in options.drafters]
    first_server = drafting_arms[0].server
    arms = [*drafting_arms, BenchArm("no drafts", first_server, TARGET_ONLY)]
    answers = {arm.name: [] for arm in arms}
    with BenchRunner(lambda line: print(line, file=sys.stderr)) as runner:
        for arm in arms:
            runner.start(arm.server)
            ask(arm, first_server.tokenize("Hello!"), WARM_UP_TOKENS)
            arm.server.wait_until_idle()
        for number, question in enumerate(PROMPT_SETS["people"][: options.prompts]):
            prompt_ids = first_server.tokenize(question)
            for arm in order_arms(arms, number):
                with runner.record_other_cpu_use(arm.server):
                    answers[arm.name].append(ask(arm, prompt_ids, options.max_tokens))
        print(f"other programs used {runner.record.others.used} cores")
    for name, its_answers in answers.items():
        speed = pooled([answer.tokens_per_second for answer in its_answers])
        print(f"{name}: {describe_acceptance(its_answers, answers[arms[0].name])}, {speed} tokens/s")


def compare_on_held_out(options, serve_options):
    requests = [first_request(entry) for entry in read_request_file(options.file, "FILE").held_out]
    answers = {}
    with BenchRunner(lambda line: print(line, file=sys.stderr)) as runner:
        for drafter in options.drafters:
            speculative = json.dumps({"model": drafter})
            server = DsparkServer(drafter, options.target, speculative, LOG_CAPACITY, [*UNTIMED, *serve_options])
            runner.start(server)
            with ThreadPoolExecutor(LOG_CAPACITY.slots) as clients:
                pending = [clients.submit(send, server, request.path, request.body()) for request in requests]
                answers[drafter] = [one.result() for one in pending]
            runner.stop(server)
    for drafter, its_answers in answers.items():
        print(f"{drafter}: {len(requests)} requests, {describe_acceptance(its_answers, answers[options.drafters[0]])}")


def describe_acceptance(answers, first_answers):
    lengths = [answer.tokens_per_step for answer in answers]
    ratio, error = pooled_ratio(lengths, [answer.tokens_per_step for answer in first_answers])
    return f"acceptance length {pooled(lengths)}, over the first {ratio} ± {error}"


def train_from_random_layers(train_options):
    prepare_options = standalone.prepare_options

    def prepare_and_forbid_copies(*arguments, **keywords):
        # The patched modules import torch, which may happen only after the threads have been chosen.
        prepare_options(*arguments, **keywords)
        for module in ("model_card", "first_weights"):
            patches.enter_context(patch(f"dspark.training.{module}.can_copy_layers", return_value=False))

    with ExitStack() as patches:
        patches.enter_context(patch.object(standalone, "prepare_options", prepare_and_forbid_copies))
        patches.enter_context(patch("sys.argv", ["dspark", "train", *train_options]))
        cli.main()


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    commands = parser.add_subparsers(dest="command", required=True)
    log = commands.add_parser("log")
    log.add_argument("file", type=Path)
    log.add_argument("--requests", type=int, default=400)
    commands.add_parser("random-layers")
    chat = commands.add_parser("chat")
    chat.add_argument("target")
    chat.add_argument("drafters", nargs="+")
    chat.add_argument("--llama-server")
    chat.add_argument("--prompts", type=int, default=24)
    chat.add_argument("--max-tokens", type=int, default=96)
    held_out = commands.add_parser("held-out")
    held_out.add_argument("file", type=Path)
    held_out.add_argument("target")
    held_out.add_argument("drafters", nargs="+")

    words = sys.argv[1:]
    if words[:1] == ["random-layers"]:
        train_from_random_layers(words[1:])
        return
    separator = words.index("--") if "--" in words else len(words)
    options = parser.parse_args(words[:separator])
    if options.command == "log":
        write_log(options.file, options.requests)
    elif options.command == "chat":
        compare_in_chat(options, words[separator + 1 :])
    else:
        compare_on_held_out(options, words[separator + 1 :])


if __name__ == "__main__":
    main()
