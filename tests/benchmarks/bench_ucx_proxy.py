"""Measures the time that the UCX proxy adds to a round: `python -m tests.benchmarks.bench_ucx_proxy`.

The rounds are those of `dspark bench wire`. Three links to one stub drafter take turns in shuffled order:
a direct one, a second direct one as a control, and one through a proxy. The proxy shares the verifier's cores.
"""

import argparse
import random
from contextlib import ExitStack, closing
from statistics import median, quantiles

from dspark.bench.processes import bound_to
from dspark_proto.transports import open_client
from dspark_proto.transports.ucx_proxy import UcxProxyClient
from tests.benchmarks.wire import CASES, Verifier
from tests.benchmarks.wire_peers import split_cores, stub_process
from tests.support.ucx import need_ucxx

ARMS = {"direct": open_client, "control": open_client, "proxy": UcxProxyClient}
WARM_UP_ROUNDS = 10


def measure_rounds_ms(layout, requests, rounds, drafter_cores):
    """Return the times of each arm's rounds."""
    order = random.Random(0)
    times_ms = {arm: [] for arm in ARMS}
    with ExitStack() as stack:
        verifiers = {}
        endpoint = stack.enter_context(stub_process(layout, requests, "ucx", drafter_cores))
        for arm, connect in ARMS.items():
            verifiers[arm] = Verifier(stack.enter_context(closing(connect(endpoint))), layout, requests)
        for _ in range(WARM_UP_ROUNDS + rounds):
            for arm in order.sample(list(ARMS), len(ARMS)):
                verifier = verifiers[arm]
                times_ms[arm].append(1000 * verifier.round(verifier.prepare()).total)
    return {arm: times[WARM_UP_ROUNDS:] for arm, times in times_ms.items()}


def describe_difference(times_ms, baseline_ms):
    low, middle, high = quantiles(time - baseline for time, baseline in zip(times_ms, baseline_ms, strict=True))
    return f"{middle:+.3f} ({low:+.3f} to {high:+.3f})"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=1000, help="of one sparse request; larger cases take a tenth")
    rounds = parser.parse_args().rounds
    need_ucxx()
    verifier_cores, drafter_cores = split_cores()
    print("Medians in ms, with quartiles.\n\n| rows | requests | direct | the proxy adds | the control adds |")
    print("|---|---|---|---|---|")
    with bound_to(verifier_cores):
        for layout, requests in CASES:
            count = rounds if layout.support and requests == 1 else max(8, rounds // 10)
            times_ms = measure_rounds_ms(layout, requests, count, drafter_cores)
            added = [describe_difference(times_ms[arm], times_ms["direct"]) for arm in ("proxy", "control")]
            print(f"| {layout.name} | {requests} | {median(times_ms['direct']):.3f} | {' | '.join(added)} |")


if __name__ == "__main__":
    main()
