"""A verifier's UCX proxy on rxe1 is killed, frozen and resumed under load, while its worker stays on rxe0."""

import os
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import patch

from tests.conftest import TinyPair, worker_arguments
from tests.platforms.rdma import cable
from tests.support.processes import child
from tests.support.proxy_faults import check_serving_through_proxy_faults, write_secret

ADDRESS = "ucx://10.77.0.1:7778"
CLIENT_PAUSE_S = 0.4
"""Each second in which the guest computes takes the host many seconds, while its idle time is free."""


def test_no_request_fails_and_no_token_changes(tmp_path):
    pair = TinyPair(*(Path(os.environ["PAIR"], name) for name in ("target", "drafter")))
    secret_file = write_secret(tmp_path)
    options = worker_arguments(pair, listen=ADDRESS, secret_file=secret_file)
    before = cable.counters()
    with ExitStack() as stack:
        with patch.dict(os.environ, cable.WORKERS_END):
            worker = stack.enter_context(child("worker", *options, "--private-network"))
        worker.wait_for("(worker ready)")
        check_serving_through_proxy_faults(pair, ADDRESS, secret_file, CLIENT_PAUSE_S)
    seen = cable.counters() - before
    print(f"on the cable: {dict(seen)}")
    assert seen["RC"] > seen["other"]
