"""Runs `dspark`, but its packed passes only sleep. The endpoint and the engine are real, and the logits mean nothing.

The environment variable `SPEED_VARIABLE` has the time of a pass, and that of each token in it, in seconds.
"""

import os
import time

from dspark import cli
from dspark.models.engines.packed.network import PackedNetwork

SPEED_VARIABLE = "SLEEPING_REPLICA_SECONDS"


def sleep_for_pass(_network, _cache, segments, _threads):
    pass_s, token_s = map(float, os.environ[SPEED_VARIABLE].split())
    time.sleep(pass_s + token_s * sum(len(one.tokens) for one in segments))


if __name__ == "__main__":
    PackedNetwork._compute = sleep_for_pass
    cli.main()
