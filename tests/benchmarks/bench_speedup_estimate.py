"""Compares the "speed over no drafts" that a server shows with a measured one, for a good and a useless drafter.

    python -m tests.benchmarks.bench_speedup_estimate

Three servers answer the same greedy chats in turns: one without speculation, one with the good drafter, and one with
a copy of it whose LM head is zero. The measured time runs from a turn's first token to its last, by the client's
clock. The drafting servers get no request without drafts, which would tell them the answer.
It needs an idle machine, and takes about two and a half minutes.
"""

import argparse
import json
import shutil
import struct
import tempfile
import time
from contextlib import ExitStack
from itertools import batched, cycle
from pathlib import Path

from dspark.bench.history import history
from dspark.bench.peer_servers import NO_DRAFTS, ComparedCapacity, DsparkServer
from dspark.startup.speculative import shipped_drafter
from dspark.training.held_out import PROMPT_SETS

ANSWER_TOKENS = 96
CONTEXT_TOKENS = 2048
WORKLOADS = {"1 chat": (1, 0), "4 chats": (4, 0), "1 long chat": (1, 1500)}
"""The streams and the tokens of history of each row."""
BASELINE = "no drafts"


def write_useless_drafter(drafter, folder):
    shutil.copytree(drafter, folder)
    with (folder / "model.safetensors").open("r+b") as weights:
        (header_bytes,) = struct.unpack("<Q", weights.read(8))
        start, end = json.loads(weights.read(header_bytes))["lm_head.weight"]["data_offsets"]
        weights.seek(8 + header_bytes + start)
        weights.write(bytes(end - start))
    return folder


def read_decode_times(server):
    counters = server.counters()
    return counters["decode_seconds_total"], counters["decode_without_drafts_seconds_total"]


def measure(servers, streams, history_tokens, seconds):
    """Return the shown and the measured speedup of each drafting server."""
    baseline = servers[BASELINE]
    earlier = history(history_tokens, lambda messages: len(baseline.tokenize_chat(messages))) if history_tokens else []
    before = {name: read_decode_times(server) for name, server in servers.items()}
    decode_s = dict.fromkeys(servers, 0.0)
    deadline_s = None
    for questions in batched(cycle(PROMPT_SETS["people"]), streams, strict=False):
        prompts = [baseline.tokenize_chat([*earlier, {"role": "user", "content": one}]) for one in questions]
        settings = {"max_tokens": ANSWER_TOKENS, "temperature": 0, "cache_salt": "keeps the history cached"}
        bodies = [{"prompt": prompt, **settings} for prompt in prompts]
        for name, server in servers.items():
            _, answers, failures = server.ask(bodies, streams)
            assert not failures, failures
            first_token_s = min(answer.began_s + answer.ttft_s for answer in answers)
            decode_s[name] += max(answer.began_s + answer.total_s for answer in answers) - first_token_s
        deadline_s = deadline_s or time.monotonic() + seconds  # the first turn has the history's prefill
        if time.monotonic() >= deadline_s:
            break
    speedups = {}
    for name in servers.keys() - {BASELINE}:
        spent_s, without_drafts_s = read_decode_times(servers[name])
        shown = (without_drafts_s - before[name][1]) / (spent_s - before[name][0])
        speedups[name] = shown, decode_s[BASELINE] / decode_s[name]
    return speedups


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--target", default="embedded")
    parser.add_argument("--drafter", type=Path, help="a DSpark checkpoint; by default the one that ships")
    parser.add_argument("--seconds", type=float, default=30, help="the time for each workload")
    parser.add_argument("server_options", nargs="*", help="further options of `dspark serve`, after --")
    options = parser.parse_args()
    good = options.drafter or shipped_drafter(options.target, "--drafter")
    capacity = ComparedCapacity(max(streams for streams, _ in WORKLOADS.values()), CONTEXT_TOKENS)
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        drafters = {"good": good, "useless": write_useless_drafter(good, Path(folder, "useless"))}
        configs = {BASELINE: NO_DRAFTS} | {name: json.dumps({"model": str(path)}) for name, path in drafters.items()}
        servers = {}
        for name, config in configs.items():
            arguments = ["--enable-prefix-caching", *options.server_options]
            server = servers[name] = DsparkServer(name, options.target, config, capacity, arguments)
            stack.callback(server.stop)
            server.start()
            server.wait_until_idle()
        errors = []
        for workload, (streams, history_tokens) in WORKLOADS.items():
            for name, (shown, measured) in sorted(measure(servers, streams, history_tokens, options.seconds).items()):
                errors.append(shown / measured - 1)
                figures = f"shown {shown:.3f}, measured {measured:.3f}, error {errors[-1]:+.1%}"
                print(f"{workload}, {name} drafter: {figures}", flush=True)
    print(f"largest error: {max(map(abs, errors)):.1%}")


if __name__ == "__main__":
    main()
