"""Rendezvous, collectives, and how a group ends."""

import errno
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from copy import replace

import numpy as np
import pytest
import torch
from msgspec.msgpack import Decoder

from dspark.errors import GroupBrokenError, UserError
from dspark.parallel import rendezvous, shared_memory
from dspark.parallel.group import RankGroup
from dspark.parallel.heartbeats import STOPPED
from tests.dspark.parallel.threads import groups_of, needs_native, on_all
from tests.support.forwarder import Forwarder
from tests.support.processes import wait_until

pytestmark = pytest.mark.system

OWN = [pytest.param("shm", marks=needs_native), "tcp"]
LEADER = rendezvous.RankInfo(0, 2, {"--dtype": "fp32"}, 120, b"secret", encrypts=True)
FOLLOWER = replace(LEADER, rank=1)


@pytest.mark.parametrize("size", [2, 3])
@pytest.mark.parametrize("backend", [*OWN, "gloo"])
def test_every_rank_gets_the_bits_of_the_sum_in_rank_order(backend, size):
    rounds = [np.random.default_rng(n).standard_normal((size, n), np.float32) for n in (1, 577, 1_000_003, 32_768, 6)]

    def work(group):
        with group.together():
            assert group.all_gather(np.empty((0, 2))).shape == (size, 0, 2)
            for parts in rounds:
                own = parts[group.rank].copy()
                assert np.array_equal(group.all_gather(own), parts)
                assert np.array_equal(group.sum_tensor(torch.from_numpy(own)).numpy(), sum(parts))

    with groups_of(size, backend) as groups:
        on_all(groups, work)
        assert not shared_memory.path_of(groups[0].epoch).exists()


@pytest.mark.parametrize("backend", OWN)
def test_a_compact_all_reduce_rounds_each_token_by_itself(backend):
    magnitudes = torch.tensor([[1e-20], [1], [1e20], [0]])
    parts = torch.randn((2, 4, 33), generator=torch.Generator().manual_seed(0)) * magnitudes

    def work(group):
        group.compact = True
        total = group.all_reduce(parts[group.rank])
        assert torch.equal(group.all_reduce(parts[group.rank, 1:2]), total[1:2])
        return total

    with groups_of(2, backend) as groups:
        first, second = on_all(groups, work)
    assert torch.equal(first, second)
    assert not torch.equal(first, sum(parts))
    assert ((first - sum(parts)).abs() <= 4e-3 * magnitudes).all()


def skips_a_plan(group):
    if group.rank:
        group._next_step()
    group.all_gather(np.zeros(1))


@pytest.mark.parametrize("backend", OWN)
@pytest.mark.parametrize(
    "fault", [skips_a_plan, lambda g: g.all_gather(np.zeros(1 + g.rank)), lambda g: g.agree(np.array([g.rank]), "x")]
)
def test_ranks_that_diverge_all_end(backend, fault):
    def work(group):
        with pytest.raises(GroupBrokenError, match="diverged in step"):
            fault(group)

    with groups_of(2, backend) as groups:
        on_all(groups, work)


@pytest.mark.parametrize("backend", [*OWN, "gloo"])
def test_a_rank_that_beats_and_does_not_compute_ends_the_group_but_idle_ranks_do_not(backend):
    with groups_of(2, backend, deadline_s=0.1) as groups, ThreadPoolExecutor() as pool:
        for group in groups:
            group.heartbeats.expect_within = lambda _seconds: None
        on_all(groups, RankGroup.start)
        plan = pool.submit(next, groups[1].plans(Decoder(str)))
        time.sleep(0.2)
        with groups[0].together("work"):
            assert plan.result() == "work"
        with pytest.raises(GroupBrokenError, match=r"rank 1 on \S+ did not answer|lost the others in gloo"):
            groups[0].sum_tensor(torch.zeros(4))


@pytest.mark.parametrize("backend", OWN)
def test_an_exception_on_one_rank_wakes_all_others_with_its_text(backend):
    def work(group):
        with pytest.raises((GroupBrokenError, ZeroDivisionError)), group.together():
            group.all_gather(np.array([1 / (2 - group.rank)]))
        return group.heartbeats.reason

    with groups_of(3, backend) as groups:
        (reason,) = set(on_all(groups, work))
    assert reason == f"rank 2 on {socket.gethostname()} failed: ZeroDivisionError: division by zero"


def test_silence_ends_an_idle_group():
    with groups_of(2) as (leader, follower):
        follower.heartbeats._send = lambda _line: None
        leader.heartbeats.expect_within(0.1)
        assert follower.heartbeats.ended.wait(120)
        with pytest.raises(GroupBrokenError, match=r"rank 1 on \S+ has been silent"):
            leader.check()


def test_a_rank_that_is_told_to_leave_stays_while_rank_0_drains(monkeypatch):
    monkeypatch.setattr("dspark.parallel.group._IDLE_S", 0.001)
    with ThreadPoolExecutor() as pool, groups_of(2) as (leader, follower):
        follower.leaving = True
        assert list(follower.plans(Decoder(str))) == []
        leader.heartbeats.draining = True
        wait_until(lambda: follower.heartbeats.draining, 120)
        idled = threading.Event()
        follower.on_idle = idled.set
        plans = pool.submit(next, follower.plans(Decoder(str)), None)
        wait_until(lambda: idled.is_set() or plans.done(), 120)
        assert not plans.done()
        with leader.together("last round"):
            assert plans.result() == "last round"


@pytest.mark.parametrize("backend", ["tcp", "gloo"])
def test_a_closed_connection_waits_for_the_reason_that_is_on_its_way(backend):
    with groups_of(2, backend) as (leader, follower):
        end = follower.heartbeats.end
        follower.heartbeats.end = lambda reason, *rank: (time.sleep(0.8 * (reason == STOPPED)), end(reason, *rank))
        leader.heartbeats.end(STOPPED)

        def closed(_values):
            raise RuntimeError("connection closed by peer")

        if follower._torch is not None:
            follower._torch.sum = closed
        with pytest.raises(GroupBrokenError, match=STOPPED):
            follower.sum_tensor(torch.zeros(4))


@pytest.fixture
def port():
    with rendezvous.listen("127.0.0.1", 0) as listener:
        yield listener


def test_probes_and_a_wrong_secret_do_not_keep_the_group_from_forming(port, caplog):
    address = port.getsockname()
    with ThreadPoolExecutor() as pool, socket.create_connection(address), socket.create_connection(address) as probe:
        gathered = pool.submit(rendezvous.gather, port, LEADER)
        probe.sendall(b"GET /ready HTTP/1.1\r\nHost: x\r\n\r\n")
        for change, said in (
            ({"secret": b"another"}, "rank 0 has another secret"),
            ({"secret": b""}, "this rank has no secret, and rank 0 encrypts"),
            ({"encrypts": False}, "with --private-network, and rank 0 encrypts .* to all or to none"),
        ):
            with pytest.raises(UserError, match=said):
                rendezvous.join(*address, replace(FOLLOWER, **change))
        wait_until(lambda: caplog.text.count("a rank at 127.0.0.1 was turned away") == 3)
        meetings = [rendezvous.join(*address, FOLLOWER), gathered.result()]
    assert meetings[0].epoch == meetings[1].epoch
    for meeting in meetings:
        RankGroup(meeting, 1, 1).close()


def test_a_rank_that_encrypts_does_not_follow_rank_0_into_the_clear(port):
    leader = replace(LEADER, encrypts=False)
    with ThreadPoolExecutor() as pool:
        gathered = pool.submit(rendezvous.gather, port, leader)
        with pytest.raises(UserError, match=r"this rank encrypts .*, and rank 0 has .*--private-network"):
            rendezvous.join(*port.getsockname(), FOLLOWER)
        with pytest.raises(UserError, match="rank 0 has another secret"):
            rendezvous.join(*port.getsockname(), replace(leader, rank=1, secret=b"another"))
        meetings = [rendezvous.join(*port.getsockname(), replace(leader, rank=1)), gathered.result()]
    for meeting in meetings:
        RankGroup(meeting, 1, 1).close()


@pytest.mark.parametrize(
    ("backend", "device", "private_network", "chosen"),
    [
        ("auto", "cpu", False, "tcp"),
        ("auto", "cpu", True, "gloo"),
        ("gloo", "cpu", False, None),
        ("auto", "cuda", False, None),
    ],
)
def test_gloo_and_nccl_connect_hosts_only_on_a_private_network(
    port, monkeypatch, backend, device, private_network, chosen
):
    monkeypatch.setattr(RankGroup, "vote", lambda self, vote, real=RankGroup.vote: real(self, False))  # not one host
    address = port.getsockname()

    def connect(rank):
        me = replace(LEADER, rank=rank, size=3)
        group = RankGroup(rendezvous.join(*address, me) if rank else rendezvous.gather(port, me), 120, 120)
        stack.callback(group.close)
        try:
            group.connect(backend, device, private_network=private_network)
        except UserError as error:
            return None if "--private-network" in str(error) else error
        return group.backend

    with ExitStack() as stack:
        assert on_all(range(3), connect) == [chosen] * 3


def meet_through(forwarder, listener, pool):
    gathered = pool.submit(rendezvous.gather, listener, LEADER)
    joined = rendezvous.join("127.0.0.1", forwarder.port, FOLLOWER)
    return [RankGroup(meeting, 120, 120) for meeting in (gathered.result(), joined)]


def test_a_flipped_bit_ends_the_group_and_its_replay_keeps_no_new_one_from_forming(port):
    address = port.getsockname()
    with ThreadPoolExecutor() as pool, closing(Forwarder(address[1])) as forwarder:
        groups = meet_through(forwarder, port, pool)
        forwarder.flip_next(upstream=True)

        def exchange_until_broken(group):
            with closing(group), pytest.raises(GroupBrokenError):  # noqa: PT012
                while True:
                    assert group.all_gather(np.array([7])).tolist() == [[7], [7]]

        on_all(groups, exchange_until_broken)
        with rendezvous.listen(*address) as listener, ExitStack() as stack:
            for recorded in forwarder.upstream:
                stack.enter_context(socket.create_connection(address)).sendall(recorded)
            for group in meet_through(forwarder, listener, pool):
                stack.callback(group.close)
                assert group.epoch != groups[0].epoch


def test_both_ends_name_the_fact_that_differs(port):
    text = r"--dtype: rank 1 on \S+ has bf16, rank 0 has fp32"
    with ThreadPoolExecutor() as pool:
        joined = pool.submit(rendezvous.join, *port.getsockname(), replace(FOLLOWER, facts={"--dtype": "bf16"}))
        with pytest.raises(UserError, match=text):
            rendezvous.gather(port, LEADER)
        with pytest.raises(UserError, match=text):
            joined.result()


@pytest.mark.parametrize("address", ["127.0.0.1", "localhost"])
def test_a_lack_of_descriptors_is_named_and_not_blamed_on_the_address(monkeypatch, address):
    def create_server(*_, **__):
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr(socket, "create_server", create_server)
    with pytest.raises(UserError, match=r"^rank 0 has no free file descriptor.*ulimit -n"):
        rendezvous.listen(address, 0)


def test_a_taken_port_and_missing_ranks_are_named(port):
    with pytest.raises(UserError, match="--master-port"):
        rendezvous.listen(*port.getsockname())
    with pytest.raises(GroupBrokenError, match="rank 1, 2 did not join"):
        rendezvous.gather(port, replace(LEADER, size=3, deadline_s=0))
