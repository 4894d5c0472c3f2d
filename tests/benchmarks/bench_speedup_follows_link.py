"""Compares the speedup that `dspark status` shows with a measured one, half a minute after a link slows or recovers.

    python -m tests.benchmarks.bench_speedup_follows_link

Two servers answer the same greedy chats in turns: one without speculation, and one whose worker is behind a relay. The
measured speedup comes from the client's clock, over the last 10 s of each phase.
It needs an idle machine, and takes about two and a half minutes.
"""

import argparse
import time
from contextlib import ExitStack
from itertools import cycle

from dspark.app.serving.local_worker import READY_PREFIX
from dspark.bench.peer_servers import NO_DRAFTS, ComparedCapacity, DsparkServer, dspark_child
from dspark.bench.relay import DelayedLink
from dspark.training.held_out import PROMPT_SETS
from dspark_spark.monitoring import speedup_view

MEASURED_S = 10
ADDED_ROUND_TRIPS_MS = (0, 100, 0, 1500)
"""The delay of the link in each phase. The last one makes every round late."""
CAPACITY = ComparedCapacity(1, 512)


def measure(baseline, server, questions, seconds):
    """Send chats for `seconds`, and return the speedup of those at the end."""
    decode_s = {baseline: 0.0, server: 0.0}
    end_s = time.monotonic() + seconds
    while time.monotonic() < end_s:
        prompt = baseline.tokenize_chat([{"role": "user", "content": next(questions)}])
        answers = {one: one.ask([{"prompt": prompt, "max_tokens": 64, "temperature": 0}])[1][0] for one in decode_s}
        if time.monotonic() > end_s - MEASURED_S:
            for one, answer in answers.items():
                decode_s[one] += answer.total_s - answer.ttft_s
    return decode_s[baseline] / decode_s[server]


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--target", default="embedded")
    parser.add_argument("--drafter", help="by default the one that dspark chooses")
    parser.add_argument("--seconds", type=float, default=30, help="the time of each phase")
    options = parser.parse_args()
    threads = ["--threads", "1"]
    drafter = ["--drafter", options.drafter] if options.drafter else []
    with ExitStack() as stack:
        worker_words = ["worker", "--target", options.target, "--listen", "127.0.0.1:0", *drafter, *threads]
        worker = dspark_child("worker", worker_words, READY_PREFIX)
        stack.callback(worker.stop)
        worker.start()
        address = worker.wait_ready(120).split()[0]
        link = stack.enter_context(DelayedLink(address))
        baseline = DsparkServer("no drafts", options.target, NO_DRAFTS, CAPACITY, threads)
        pool = ["--workers", "0", "--worker", link.endpoint]
        server = DsparkServer("drafts", options.target, "{}", CAPACITY, [*pool, *drafter, *threads])
        for one in (baseline, server):
            stack.callback(one.stop)
            one.start()
            one.wait_until_idle()
        questions = cycle(PROMPT_SETS["people"])
        errors = []
        for round_trip_ms in ADDED_ROUND_TRIPS_MS:
            link.delay(round_trip_ms)
            measured = measure(baseline, server, questions, options.seconds)
            facts = server.facts()
            errors.append(facts["speed_over_no_drafts"] / measured - 1)
            print(f"{round_trip_ms} ms added: measured {measured:.2f}x, error {errors[-1]:+.1%}")
            print(*(f"  {line}" for line in speedup_view.describe(facts)), sep="\n", flush=True)
    print(f"largest error: {max(map(abs, errors)):.1%}")


if __name__ == "__main__":
    main()
