"""A cluster with twice as many clients as slots loses no stream and no token, through kills and restarts."""

import subprocess
import sys
import time
from functools import partial

import httpx
import pytest

from tests.dspark.app.launcher.conftest import PATIENCE_S, PATIENT
from tests.dspark.app.router.long_streams import METRICS_PORT, count_moves, list_busy_replicas, stream_completion
from tests.dspark.app.router.routers import private_network
from tests.dspark.app.router.traffic import repeating
from tests.support.processes import wait_until

pytestmark = pytest.mark.slow

REPLICAS = 2
SLOTS = 2
DISTURBANCES = 20
LENGTHS = (200, 1500)
"""Half of the clients ask for streams that can outlast a drain."""


def test_kills_and_restarts_cost_no_stream_with_twice_as_many_clients_as_slots(user):
    with private_network(), httpx.Client(timeout=PATIENCE_S, trust_env=False) as client:
        user.launch(
            max_context=2048,
            deadlines=PATIENT | {"stop_s": 1},
            router={"port": 8000, "metrics_port": METRICS_PORT},
            groups={"main": {"replicas": REPLICAS, "slots": SLOTS}},
        )
        expected_ids = stream_completion(client, max(LENGTHS)).token_ids
        assert len(expected_ids) == max(LENGTHS)
        open_since = {}

        def send(number):
            open_since[number] = time.monotonic()
            return stream_completion(client, LENGTHS[number % len(LENGTHS)])

        with repeating([partial(send, number) for number in range(2 * REPLICAS * SLOTS)]) as completions:
            earlier_kill_at = 0.0
            last_kill_at = 0.0
            for number in range(DISTURBANCES):
                wait_until(lambda: len(list_busy_replicas(user)) == REPLICAS, PATIENCE_S)
                name = f"main-{number // 2 % REPLICAS}"
                if number % 2:
                    subprocess.run([sys.executable, "-m", "dspark.cli", "restart", name], check=True)
                    continue
                # A stream that is running in a third crash counts as its cause.
                wait_until(lambda since=earlier_kill_at: min(open_since.values()) > since, PATIENCE_S)
                restarts = user.replica(name)["restarts"]
                user.process(name).kill()
                earlier_kill_at = last_kill_at
                last_kill_at = time.monotonic()
                user.await_restart(restarts + 1, name)
        moves = count_moves(client)

    bad = [one for one in completions if one.error or one.token_ids != expected_ids[: one.max_tokens]]
    print(f"failed, shortened or altered streams: {len(bad)} of {len(completions)}; moves: {moves}")
    assert [(one.error, len(one.token_ids), one.max_tokens) for one in bad] == []
    assert moves["gone"] >= DISTURBANCES // 2
