"""Launches the engine cuda with a pool of two workers, and checks its texts while those fail."""

import os
import shlex
import sys
from functools import partial
from pathlib import Path

import httpx

from dspark.process.hardware import nvidia
from tests.dspark.app.launcher.conftest import PATIENCE_S
from tests.dspark.app.router.traffic import repeating
from tests.lab.fake_cuda import EQUAL_BITS_VARIABLE
from tests.support.processes import wait_until

REQUESTS = [{"temperature": 0}, {"temperature": 0.3, "seed": 7}]
LANES = ["greedy", "match"]
TOKENS = 24


def plug_in_mock(tmp_path, monkeypatch):
    """Give this host two cards, and return the keys of a cluster file whose roles run on the mock."""
    scripts = {
        "nvidia-smi": r"printf '0, GPU-0, 16384, 16384\n1, GPU-1, 16384, 16384\n'",
        "mock-python": '[ "$3" = dspark.cli ] && shift 3 && set -- -P -m tests.lab.fake_cuda "$@"\n'
        f'exec {shlex.quote(sys.executable)} "$@"',
    }
    for name, script in scripts.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[4]))
    monkeypatch.delenv(nvidia.VISIBLE, raising=False)
    monkeypatch.delenv("TRITON_INTERPRET", raising=False)  # whole servers would take hours there
    return {"python": str(tmp_path / "mock-python"), "env": {EQUAL_BITS_VARIABLE: "1"}}


def complete(client, request, **fields):
    """Return the token ids of an answer, and its counts of speculation."""
    body = {"model": "target", "prompt": "abc", "max_tokens": TOKENS, "ignore_eos": True, "return_token_ids": True}
    answer = client.post("/v1/completions", json=body | request | fields).raise_for_status().json()
    return answer["choices"][0]["token_ids"], answer.get("speculation")


def count_discards(client):
    lines = client.get("/metrics").text.splitlines()
    return sum(float(line.split()[-1]) for line in lines if line.startswith("dspark:proposal_discards_total"))


def check_texts_through_worker_faults(user, ranks, **fields):
    group = {"port": 0, "ranks": ranks, "adaptive_depth": False, "draft_deadline_ms": 3000}
    user.launch(device="cuda", slots=2, groups={"main": group}, workers={"pool": {"replicas": 2}}, **fields)
    user.await_pool(2)
    rank_processes = [user.process(role) for role in user.replica()["roles"]]
    with httpx.Client(base_url=user.replica()["address"], timeout=PATIENCE_S, trust_env=False) as client:
        facts = client.get("/version").json()["engine"]
        assert (facts["engine"], facts.get("distributed_backend")) == ("cuda", "nccl" if ranks > 1 else None)
        wanted_ids = [complete(client, request, dspark_speculate=False)[0] for request in REQUESTS]
        assert wanted_ids[0] != wanted_ids[1]

        def ask(index):
            ids, speculation = complete(client, REQUESTS[index])
            assert (ids, speculation["lane"]) == (wanted_ids[index], LANES[index])
            return index, speculation["from_workers"]["accepted"]

        def await_accepted_drafts(phase):
            first = len(answers) + len(REQUESTS)  # these may have begun before the phase
            wait_until(lambda: len({index for index, accepted in answers[first:] if accepted}) == 2, PATIENCE_S)
            print(f"{phase}: {len(answers)} equal answers, {count_discards(client):.0f} discarded proposals")

        with repeating([partial(ask, index) for index in range(len(REQUESTS))]) as answers:
            await_accepted_drafts("both workers up")
            user.process("pool-0").kill()
            await_accepted_drafts("one killed")

            discard_count = count_discards(client)
            frozen_worker = user.process("pool-1")
            frozen_worker.suspend()
            try:
                wait_until(lambda: count_discards(client) > discard_count, PATIENCE_S)
                user.await_restart(1, "pool-0")
                await_accepted_drafts("the other frozen, and the first replaced")
            finally:
                frozen_worker.resume()
            user.await_pool(2)
            await_accepted_drafts("thawed")
    assert [user.process(role) for role in user.replica()["roles"]] == rank_processes
    assert user.run("stop").exit_code == 0
