"""The plugin's UCX proxy in `vllm serve`, whose worker is a daemonic process."""

import os
import signal
import sysconfig
from pathlib import Path

from tests.conftest import worker_arguments
from tests.plugin.real_vllm import NEEDS_RIG, PATIENCE_S, PROMPTS, VERIFIED, check_greedy, remote, vllm
from tests.support.processes import child, wait_until
from tests.support.proxy_faults import find_proxy, has_loaded_ucx, parent_of, process_state
from tests.support.ucx import need_ucxx

pytestmark = NEEDS_RIG

TOKENS = 8


def lend_ucxx(folder, monkeypatch):
    """Make this environment's ucxx importable in the rig, which has none."""
    need_ucxx()
    for pattern in ("*ucx*", "*rmm*", "rapids_logger*"):
        for package in Path(sysconfig.get_path("purelib")).glob(pattern):
            (folder / package.name).symlink_to(package)
    monkeypatch.setenv("PYTHONPATH", str(folder), prepend=os.pathsep)


def test_a_killed_or_frozen_proxy_costs_no_token_and_its_successor_drafts(packed_pair, tmp_path, monkeypatch):
    lend_ucxx(tmp_path, monkeypatch)
    with child("worker", *worker_arguments(packed_pair, listen="ucx://127.0.0.1:0"), "--no-copy") as worker:
        speculative = remote(packed_pair, worker.wait_for(r"worker ready (ucx://[\d.:]+)"))
        with vllm(packed_pair.target, "--distributed-executor-backend", "mp", speculative=speculative) as server:
            wait_until(lambda: server.count("dspark:worker_up"), PATIENCE_S, interval_s=1)
            for fault, cause in ((signal.SIGKILL, "exited"), (signal.SIGSTOP, "hung")):
                reconnects = server.count("dspark:worker_reconnects_total")
                stream = server.stream(PROMPTS[0], TOKENS)
                answer = next(stream)
                os.kill(find_proxy(os.getpid()), fault)
                answer += [token for piece in stream for token in piece]
                check_greedy(packed_pair, PROMPTS[:1], [answer], TOKENS)
                wait_until(
                    lambda before=reconnects: server.count("dspark:worker_reconnects_total") > before,
                    PATIENCE_S,
                    interval_s=1,
                )
                assert server.count("dspark:worker_proxy_restarts_total", cause) == 1

            verified = server.count(f"dspark:{VERIFIED}")
            check_greedy(packed_pair, PROMPTS[:1], server.complete(PROMPTS[:1], TOKENS), TOKENS)
            wait_until(lambda: server.count(f"dspark:{VERIFIED}") > verified, PATIENCE_S, interval_s=1)
            proxy = find_proxy(os.getpid())
            assert not has_loaded_ucx(parent_of(proxy))
        wait_until(lambda: process_state(proxy) is None)
