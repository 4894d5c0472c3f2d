"""UCX's memory: how it is dealt out, when it is registered, and what too low a `memlock` does. And which UCX it is."""

import ctypes
import os
import random
import re
import resource
import subprocess
import sys
import weakref
from contextlib import ExitStack, closing
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace

import pytest
from transport_ends import context_frame, ping, receive_down, send_up, spin_until

from dspark.app.doctor import transport_check
from dspark_proto.transports import TransportError, memlock, open_client, open_server
from dspark_proto.transports.block_pool import BlockPool
from tests.support.ucx import need_ucxx

MIB = 2**20


def address(block):
    return ctypes.addressof(ctypes.c_char.from_buffer(block))


def test_blocks_are_used_again_when_they_have_been_given_back():
    pool = BlockPool(3 * 4096, lambda memory: None)
    first = pool.take(1)
    assert len(first) == 4096
    pool.give(first)
    again, other, third = pool.take(4096), pool.take(100), pool.take(4000)
    assert [address(block) - address(first) for block in (again, other, third)] == [0, 4096, 8192]
    assert pool.take(1) is None
    pool.give(again)
    pool.give(third)
    assert pool.take(4097) is None
    assert address(pool.take(1)) == address(again)


def test_blocks_of_every_size_share_one_limit_and_never_a_byte():
    registered, held, chance = [], [], random.Random(1)
    pool = BlockPool(16 * MIB, registered.append)
    for _ in range(1500):
        if chance.random() < 0.45 and held:
            pool.give(held.pop(chance.randrange(len(held))))
        elif (block := pool.take(size := int(2 ** chance.uniform(0, 22)))) is not None:
            assert size <= len(block) < size + 4096
            held.append(block)
        start = address(registered[-1]) if registered else 0
        edges = [edge for one in sorted(held, key=address) for edge in (address(one), address(one) + len(one))]
        assert all(a <= b for a, b in pairwise([start, *edges, start + pool.ready_bytes]))
    for block in held:
        pool.give(block)
    assert len(pool.take(16 * MIB)) == len(registered[-1]) == 16 * MIB
    assert pool.take(1) is None


def test_memory_that_cannot_be_registered_is_not_used(caplog):
    def register(memory):
        if len(memory) > MIB:
            raise TransportError("memlock is low")

    pool = BlockPool(8 * MIB, register)
    pool.reserve(MIB)
    assert pool.take(MIB + 1) is None
    assert "memlock is low" in caplog.text
    assert len(pool.take(MIB)) == MIB


@pytest.fixture
def library():
    need_ucxx()
    from dspark_proto.transports import ucx_library

    return ucx_library


@pytest.fixture
def mapped(library, monkeypatch):
    """The ranges that UCX has been told to register."""
    ranges, real = [], library._ucp.ucp_mem_map

    def watched(context, wanted, handle):
        ranges.append(range(wanted._obj.address, wanted._obj.address + wanted._obj.length))
        return real(context, wanted, handle)

    monkeypatch.setattr(library._ucp, "ucp_mem_map", watched)
    return ranges


def test_rounds_use_only_memory_that_was_mapped_before(mapped, monkeypatch):
    """What UCX registers by itself shows only on verbs: tests/platforms/rdma/ counts that."""
    from dspark_proto.transports import ucx_link

    used = []
    monkeypatch.setattr(ucx_link, "Array", lambda block, real=ucx_link.Array: used.append(block) or real(block))
    with ExitStack() as stack:
        server = stack.enter_context(closing(open_server("ucx://127.0.0.1:0")))
        assert [len(one) // MIB for one in mapped] == [16, 16]
        clients = [stack.enter_context(closing(open_client(server.endpoint))) for _ in range(2)]
        names = [send_up(server, client, ping(1))[0][0] for client in clients]
        assert [len(one) // MIB for one in mapped] == [16] * 6 + [32] * 2
        rows = [bytes(context_frame(517_120, fill)) for fill in range(20)]  # four dense replies of depth five
        for client, name in zip(clients, names, strict=True):
            for size in (64, 300_032, 10 * MIB):
                step = bytes(context_frame(size))
                assert send_up(server, client, step) == [(name, step)]
            assert server.send(name, rows, 1000)
            assert receive_down(server, client, len(rows)) == rows
        assert len(mapped) == 8
        assert len(used) > 80
        assert all(
            any(address(one) in some and address(one) + len(one) <= some.stop for some in mapped) for one in used
        )
        larger = bytes(context_frame(17 * MIB))
        assert send_up(server, clients[0], larger) == [(names[0], larger)]
        assert len(mapped) == 9


def test_the_staging_has_the_rights_of_a_transfer_and_is_mapped_again_after_a_link(library, mapped, monkeypatch):
    """UCX replaces a range without those rights, and revokes one to abort a transfer once nobody holds its handle."""
    unmapped, real = [], library._ucp.ucp_mem_unmap
    monkeypatch.setattr(library._ucp, "ucp_mem_unmap", lambda *both: unmapped.append(both) or real(*both))
    with closing(open_server("ucx://127.0.0.1:0")) as server:
        staging = list(mapped)
        assert server._link._registered[0]._context.feature_flags & library.ucx.Feature.RMA.value
        with closing(open_client(server.endpoint)) as client:
            send_up(server, client, ping(1))
        before = len(mapped)
        spin_until(lambda: server.poll(10) or not server._accepted)
        assert mapped[before:] == staging
        assert len(unmapped) == len(mapped)


def test_a_block_stays_out_of_use_until_its_abandoned_transfer_has_ended(mapped):
    from dspark_proto.transports.ucx_link import UcxTransfer

    with closing(open_server("ucx://127.0.0.1:0")) as server:
        link, request = server._link, SimpleNamespace(completed=False)
        peer = link.attach(1)
        peer.sending.append(UcxTransfer(request, link._sent.take(16 * MIB), 1))
        peer.receiving.append(UcxTransfer(request, link._received.take(16 * MIB), 1))
        link.detach(peer)
        server.poll(0)
        assert [pool.take(1, may_grow=False) for pool in (link._sent, link._received)] == [None, None]
        request.completed, before = True, len(mapped)
        server.poll(0)
        assert all(pool.take(16 * MIB, may_grow=False) for pool in (link._sent, link._received))
        assert mapped[before:] == mapped[:2]


def test_a_link_on_a_card_begins_with_messages_that_hold_nothing_and_reach_nobody(library, monkeypatch):
    with closing(open_server("ucx://127.0.0.1:0")) as server, closing(open_client(server.endpoint)) as client:
        client._link.cards, sent, real = 1, [], client._link._start_sending
        client._link._sent._memory[:MIB] = b"x" * MIB
        monkeypatch.setattr(
            client._link, "_start_sending", lambda *all_: sent.append(bytes(all_[1][: all_[2]])) or real(*all_)
        )
        assert [frame for _, frame in send_up(server, client, ping(1))] == [ping(1)]
        assert sent[:-1] == [bytes(size) for size in (256, 2048, 8192, 32768)]


def test_closing_ends_ucx_and_the_staging_though_the_ends_are_still_referred_to(library):
    def open_and_close():
        with closing(open_server("ucx://127.0.0.1:0")) as server, closing(open_client(server.endpoint)) as client:
            send_up(server, client, ping(1))
            staging = [weakref.ref(end._link._received._memory.obj) for end in (server, client)]
        assert [memory() for memory in staging] == [None, None]
        assert server.poll(0) == client.poll(0) == []
        return server, client

    ends = [open_and_close()]
    files = len(os.listdir("/proc/self/fd"))
    ends.append(open_and_close())
    assert len(os.listdir("/proc/self/fd")) <= files


@pytest.mark.parametrize(("cards", "pinned", "need"), [(1, 0, 128), (2, 0, 256), (1, 90, 218)])
def test_ucx_is_not_started_where_it_would_meet_the_limit(library, monkeypatch, cards, pinned, need):
    monkeypatch.setattr("dspark_proto.transports.ucx_link.count_cards", lambda context: cards)
    monkeypatch.setattr(memlock, "pinned_bytes", lambda: pinned * MIB)
    monkeypatch.setattr(memlock, "limit_bytes", lambda: need * MIB)
    open_server("ucx://127.0.0.1:0").close()
    monkeypatch.setattr(memlock, "limit_bytes", lambda: need * MIB - 1)
    monkeypatch.setattr(library.ucx, "UCXWorker", None)
    with pytest.raises(TransportError, match=f"needs {need} MiB .* `ulimit -l unlimited`"):
        open_server("ucx://127.0.0.1:0")


def test_a_ucx_that_reports_progress_for_ever_does_not_keep_the_caller(library, monkeypatch):
    with closing(open_server("ucx://127.0.0.1:0")) as server, monkeypatch.context() as patch:
        calls = iter(range(1, 100_000))
        worker = SimpleNamespace(progress_once=lambda: next(calls), tag_probe=server._link._worker.tag_probe)
        patch.setattr(server._link, "_worker", worker)
        assert server.poll(0) == []


def locked_mib():
    return int(re.search(r"VmLck:\s*(\d+)", Path("/proc/self/status").read_text())[1]) // 1024


def test_staging_is_locked_from_the_start_until_the_end(library):
    if (memlock.limit_bytes() or 2**30) < 2**30:
        pytest.skip("needs `ulimit -l unlimited`")
    server, opened = open_server("ucx://127.0.0.1:0"), locked_mib()
    server.close()
    assert opened - locked_mib() == 32


def test_a_verifier_whose_staging_cannot_be_registered_is_refused_by_name_and_alone(library, monkeypatch):
    refusals = []
    with ExitStack() as stack:
        server = stack.enter_context(closing(open_server("ucx://127.0.0.1:0")))
        first, second = (stack.enter_context(closing(open_client(server.endpoint))) for _ in range(2))
        server.on_refusal = lambda *told: refusals.append(told)
        send_up(server, first, ping(1))
        address = second._link.address
        with monkeypatch.context() as patch:
            patch.setattr(library._ucp, "ucp_mem_map", lambda *_: -3)  # as a card answers
            spin_until(lambda: second.poll(5) or server.poll(5) or (refusals and second.trouble))
            assert send_up(server, first, ping(2))[0][1] == ping(2)
        assert refusals[0][:2] == ("127.0.0.1", "memlock")
        assert "memlock" in refusals[0][2]
        assert "its log says why" in second.trouble
        assert send_up(server, second, ping(3))[0][1] == ping(3)
        assert second._link.address != address, "on verbs, the worker would pair it with a refused link's endpoint"


def with_little_memlock(*words, **environment):
    def lower():
        resource.setrlimit(resource.RLIMIT_MEMLOCK, (64 << 10, 64 << 10))
        ctypes.CDLL(None).prctl(24, 14, 0, 0, 0)  # root too starts without CAP_IPC_LOCK; nobody else has it

    options = {"env": os.environ | environment, "capture_output": True, "text": True, "timeout": 120}
    return subprocess.run([sys.executable, *words], preexec_fn=lower, **options)


@pytest.mark.system
def test_too_low_a_memlock_ends_a_worker_on_rdma_before_it_loads(library):
    words = ["worker", "--listen", "ucx://127.0.0.1:0", "--target", "none", "--drafter", "none"]
    ended = with_little_memlock("-m", "dspark.cli", *words, UCX_TLS="rc,tcp,self")
    assert ended.returncode == 2
    assert re.search(
        r"(16 MiB of staging|128 MiB of locked) .* memlock is 64 KiB.* `ulimit -l unlimited`",
        ended.stderr.splitlines()[-1],
    )


@pytest.mark.system
def test_over_tcp_too_low_a_memlock_is_a_warning_and_ucxx_leaves_the_environment_alone(library):
    program = """
import os
from dspark.app.doctor.transport_check import round_trip
print(round_trip("ucx://127.0.0.1:0"), *sorted(name for name in os.environ if "RNDV" in name))
from dspark_proto.transports.ucx_library import ucx
settings = ucx.UCXContext({"TLS": "self"}, (ucx.Feature.TAG,)).config
print(settings["MAX_RNDV_RAILS"], "auto" in settings["RNDV_THRESH"])
"""
    ended = with_little_memlock("-c", program, UCX_TLS="tcp,self", UCX_NET_DEVICES="lo", UCX_RNDV_SCHEME="auto")
    assert ended.stdout.splitlines()[-2:] == ["works over tcp on lo UCX_RNDV_SCHEME", "2 True"], ended.stderr
    assert "memlock is 64 KiB" in ended.stderr


def test_doctor_describes_the_ucx_that_is_loaded(library, monkeypatch):
    assert library.loaded_file() in Path("/proc/self/maps").read_text()
    assert f"({library.loaded_file()}) has " in transport_check._ucx()
    monkeypatch.setattr(library, "has_verbs", library.has_verbs.__wrapped__)
    for components, words in ((["tcp", "ib"], "has InfiniBand and RoCE"), (["tcp", "cma"], "has no InfiniBand")):
        info = "".join(f"#     component {number}  :  {name}\n" for number, name in enumerate(components))
        monkeypatch.setattr(library.ucx, "UCXContext", lambda *_, info=info: SimpleNamespace(info=info))
        assert words in library.description()


def test_doctor_says_that_ucxx_needs_a_temporary_file(library, monkeypatch):
    def context(*_):
        raise OSError("tmpfile() failed")

    monkeypatch.setattr(library, "has_verbs", library.has_verbs.__wrapped__)
    monkeypatch.setattr(library.ucx, "UCXContext", context)
    assert re.search("in /tmp.* does not start", transport_check._ucx())


def test_cards_are_counted_once_each(library):
    names = ("self/memory", "tcp/eth0:1", "rc_verbs/mlx5_0:1", "ud_mlx5/mlx5_0:1", "rc_mlx5/roceP2p1s0f0:1")
    info = "".join(f"#      resource 1  :  md 1  dev 1  flags -- {name}\n" for name in names)
    assert library.count_cards(SimpleNamespace(info=info)) == 2


def test_a_ucx_that_is_too_old_is_named_and_the_package_is_not_blamed(library, monkeypatch):
    assert "pip install" in library._explain_import_error(ImportError("no module"))
    monkeypatch.setattr(library, "_loaded_version", lambda file: (1, 13, 1))
    said = library._explain_import_error(ImportError("undefined symbol"))
    assert f"{library.loaded_file()} is UCX 1.13.1, and ucxx needs 1.20 or newer" in said
    assert "pip install" not in said
    assert sys.modules["ucxx"].__ucx_min_version__ == "{}.{}.0".format(*library.MIN_UCX_VERSION)
