"""A model with layers behind llama.cpp's RPC: its results, its round trips, its loss, and who else gets in."""

import errno
import hashlib
import os
import socket
import subprocess
import sys
import threading
from contextlib import closing, contextmanager, suppress
from copy import replace
from types import SimpleNamespace

import numpy as np
import psutil
import pytest

from dspark.errors import GroupBrokenError
from dspark.models.config import ModelConfigError
from dspark.models.engines import register
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.engines.llama_cpp import llama_install
from dspark.models.engines.llama_cpp.rpc import child, graph_cache, lender, proxy, servers, tensor_cache, wire
from dspark.models.engines.llama_cpp.rpc.wire import RpcChannel, RpcCommand
from dspark.models.segments import FINAL_NORM, Segment
from dspark.targets.source import open_target
from dspark_spark.engine.pacing import pass_times
from tests.support.llama_cpp_models import write_qwen
from tests.support.processes import wait_until
from tests.support.relay_thread import RelayThread
from tests.support.rpc_servers import BarePort, rpc_children

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("with_llama_cpp")]
HERE = ModelEngineOptions(
    engine="llama.cpp", threads=1, n_gpu_layers=0, cache_type_k="f32", cache_type_v="f32", flash_attn="off"
)
PROMPT = list(range(5, 25))


@pytest.fixture(scope="module")
def file(tmp_path_factory):
    return write_qwen(tmp_path_factory.mktemp("rpc"))


@pytest.fixture
def port(tmp_path):
    with closing(BarePort(tmp_path / "kept")) as bare:
        yield bare
        servers.close_all()


def load(file, rpc="", layers=99):
    return register.choose(open_target(file), replace(HERE, rpc=rpc, n_gpu_layers=layers if rpc else 0)).load(64)


def steps(model, taps, count=4):
    """Logits and taps of a prompt and then of single tokens."""
    cache = model.new_cache(1, 64)
    for start, tokens in [(0, PROMPT), *((len(PROMPT) + n, [30 + n]) for n in range(count))]:
        found = model.forward(cache, [Segment(0, start, tokens, len(tokens))], tap_layers=taps)
        yield found.logits.copy(), (found.taps.astype(np.uint32) << 16).view(np.float32)


def assert_same(found, expected):
    for one, other in zip(found, expected, strict=True):
        np.testing.assert_allclose(one[0], other[0], atol=1e-3)
        np.testing.assert_allclose(one[1], other[1], atol=1e-3, rtol=0.03)


def test_a_pass_takes_one_round_trip_with_any_taps_and_gives_what_one_machine_does(file, port):
    with closing(RelayThread(port.port)) as link:
        link.relay.delay_ms = 1
        spread, whole = load(file, f"127.0.0.1:{link.port}", layers=5), load(file)
        every = whole.description.tap_layers
        assert len(every) > 3
        for taps in ((), (FINAL_NORM,), every):
            found, counts = [], []
            for result in steps(spread, taps):
                found.append(result)
                counts.append(link.relay.round_trips)
            assert np.diff(counts[1:]).tolist() == [1, 1, 1]
            assert_same(found, steps(whole, taps))


def test_the_planner_times_no_questions_about_new_shapes(file, port, monkeypatch):
    monkeypatch.setattr(wire, "IS_RAM", 0)  # as a GPU, whose sizes are not known here
    with closing(RelayThread(port.port)) as link:
        link.relay.delay_ms = 1
        timer = pass_times.make_forward_timer(load(file, f"127.0.0.1:{link.port}"), PROMPT)
        monkeypatch.setattr(pass_times, "time", SimpleNamespace(perf_counter=lambda: link.relay.round_trips))
        assert [timer(rows) for rows in (4, 3, 2, 1)] == [1, 1, 1, 1]


def test_a_lost_server_is_an_error_that_names_it_and_the_next_load_sends_no_weights(file, port, monkeypatch):
    monkeypatch.setattr(proxy, "HASHED_SIZES", range(1, 1 << 20))
    model, heard = load(file, port.address), []
    first = servers.get_proxy(port.address)
    sent, first.on_loss = first.sent_bytes, heard.append
    expected, running = list(steps(model, ())), steps(model, ())
    next(running)
    (server,) = rpc_children()
    server.kill()
    wait_until(lambda: heard)  # also while nothing is asked
    with pytest.raises(GroupBrokenError, match=f"the RPC server {port.address} is lost"):
        next(running)
    with pytest.raises(GroupBrokenError, match=port.address):
        load(file, port.address)
    servers.close_all()
    again = load(file, port.address)
    assert (len(heard), servers.get_proxy(port.address).sent_bytes) == (1, 0)
    assert sent > os.path.getsize(file) / 2
    assert_same(steps(again, ()), expected)


def test_a_load_ends_with_its_server_and_reads_no_further_weights(file, port, monkeypatch):
    shares, loading = [], servers.loading

    @contextmanager
    def losing(conduits):
        with loading(conduits) as show:
            yield lambda share: shares.append(share) or conduits[0].close() or show(share)

    monkeypatch.setattr(servers, "loading", losing)
    with pytest.raises(GroupBrokenError, match=port.address):
        load(file, port.address)
    assert shares == [0]


def test_a_new_stream_ends_a_server_that_hangs_in_a_request(port):
    with connected_to(port.address) as first:
        client = RpcChannel(first)
        client.call(RpcCommand.HELLO, bytes(24))
        (stuck,) = rpc_children()
        stuck.suspend()
        try:
            client.send_request(RpcCommand.DEVICE_COUNT)
            client.flush()
            with connected_to(port.address) as second:
                assert RpcChannel(second).call(RpcCommand.HELLO, bytes(24))[0] == wire.PROTO_VERSION[0]
            assert not stuck.is_running()
        finally:
            with suppress(psutil.NoSuchProcess):
                stuck.kill()


@pytest.mark.parametrize(
    ("is_ram", "seconds_per_byte", "sends_logits"), [(True, 0, False), (False, 1e-7, False), (False, 0, True)]
)
def test_logits_cross_the_network_only_from_a_gpu_on_a_fast_link(
    file, port, monkeypatch, is_ram, seconds_per_byte, sends_logits
):
    monkeypatch.setattr(wire, "IS_RAM", wire.IS_RAM if is_ram else 0)
    server = servers.get_proxy(port.address)
    assert 0 <= server.seconds_per_byte < 1
    server.seconds_per_byte = seconds_per_byte
    model = load(file, port.address)
    planned = register.choose(open_target(file), replace(HERE, rpc=port.address, n_gpu_layers=99)).footprint()
    assert planned.offload.gpu_part.weight_bytes == server.sent_bytes
    sizes, read_reply = [], server._server.read_reply
    server._server.read_reply = lambda size: sizes.append(size) or read_reply(size)
    assert_same(steps(model, ()), steps(load(file), ()))
    assert sizes[-1] == 4 * (model.description.vocab_size if sends_logits else model.description.hidden_size)


def test_a_server_keeps_few_graphs_and_one_that_it_has_lost_is_sent_again(file, port, monkeypatch):
    monkeypatch.setattr(graph_cache, "SIZE_CLASS_BUDGET_BYTES", 0)
    model = load(file, port.address)
    channel = servers.get_proxy(port.address)._server
    sent, send = [], channel.send_request
    channel.send_request = lambda command, body: sent.append((command, wire.graph_key(body))) or send(command, body)
    other_cache = model.new_cache(1, 64)
    found = []
    for number, result in enumerate(steps(model, ())):
        found.append(result)
        for length in range(1, 20) if number == 1 else ():
            model.forward(other_cache, [Segment(0, 0, PROMPT[:length], length)], tap_layers=())
        if number == 2:
            del other_cache  # which frees buffers on the server
    assert_same(found, steps(load(file), ()))
    assert len({key for command, key in sent if command == RpcCommand.GRAPH_COMPUTE}) == graph_cache.MIN_SLOTS
    assert RpcCommand.GRAPH_RECOMPUTE in dict(sent)


def test_damaged_weights_on_a_lender_are_sent_again(file, port, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(proxy, "HASHED_SIZES", range(1, 1 << 20))
    expected = list(steps(load(file, port.address), ()))
    servers.close_all()
    files = sorted((tmp_path / "kept").iterdir(), key=os.path.getsize)[-3:]
    cut, changed, longer = contents = [one.read_bytes() for one in files]
    for one, damaged in zip(files, [cut[:4096], changed[::-1], longer + b"more"], strict=True):
        one.write_bytes(damaged)
    assert_same(steps(load(file, port.address), ()), expected)
    assert [one.read_bytes() for one in files] == contents
    assert caplog.text.count("fails its checksum") == 3


def test_a_cached_tensor_of_an_earlier_release_is_used_if_its_name_verifies_it(tmp_path):
    name = hashlib.sha256(b"weights").digest()[:8]
    file = tmp_path / f"{name.hex()}.tensor"
    file.write_bytes(b"weights")
    tensor_cache.TensorCache(tmp_path, 30).open(name).close()
    file.write_bytes(b"weigh")
    assert tensor_cache.TensorCache(tmp_path, 30).open(name) is None


def test_a_server_that_hangs_in_a_pass_is_lost_after_a_deadline(file, port):
    model = load(file, port.address)
    running = steps(model, ())
    next(running)
    connection = servers.get_proxy(port.address)._server.socket
    assert connection.gettimeout() == proxy.REPLY_TIMEOUT_S
    connection.settimeout(0.1)
    rpc_children()[0].suspend()
    with pytest.raises(GroupBrokenError, match="has not answered for"):
        next(running)


def test_a_server_that_hangs_while_it_starts_blocks_no_later_stream(port, tmp_path, monkeypatch, caplog):
    (tmp_path / "sitecustomize.py").write_text("import time; time.sleep(120)")
    with monkeypatch.context() as patched:
        patched.setenv("PYTHONPATH", str(tmp_path))
        patched.setattr(lender, "START_TIMEOUT_S", 0.1)
        with connected_to(port.address) as first:
            assert first.recv(1) == b""
    assert "it hung for 0.1 s" in caplog.text
    with connected_to(port.address) as second:
        assert RpcChannel(second).call(RpcCommand.HELLO, bytes(24))[0] == wire.PROTO_VERSION[0]


class Scripted:
    """A server of one device that offers RDMA, and ends the connection in the middle of its next reply."""

    def __init__(self, version=wire.PROTO_VERSION):
        self.near, far = socket.socketpair()
        self.greetings = []
        threading.Thread(target=self._run, args=(RpcChannel(far), version), daemon=True).start()

    def _run(self, client, version):
        with client.socket, suppress(OSError):
            for reply in (bytes([*version, 0]) + b"\7" * 24, wire.U32.pack(1), wire.U64_PAIR.pack(5, 9), None):
                self.greetings.append(client.read(wire.REQUEST_HEADER.unpack(client.read(wire.REQUEST_HEADER.size))[1]))
                client.send_reply(reply) if reply else client.socket.sendall(wire.U64.pack(16) + b"\7" * 9)


def connected_to(endpoint):
    host, number = endpoint.split(":")
    return socket.create_connection((host, int(number)), 60)


def test_neither_end_hears_of_rdma_and_half_a_reply_is_a_loss():
    server = Scripted()
    with closing(proxy.RpcProxy("far", "it", server.near)) as own, connected_to(own.endpoint) as connected:
        client = RpcChannel(connected)
        assert client.call(RpcCommand.HELLO, b"\7" * 24)[4:] == server.greetings[0] == bytes(24)
        own.check()
        assert client.call(RpcCommand.GET_TENSOR, bytes(wire.RPC_TENSOR.itemsize) + wire.U64_PAIR.pack(0, 16)) == bytes(
            16
        )
        with pytest.raises(GroupBrokenError, match="it is lost"):
            own.check()


def test_the_port_of_the_first_machine_serves_no_other_process():
    script = "import socket, sys; s = socket.create_connection(('127.0.0.1', int(sys.argv[1])), 60)\n"
    script += f"s.sendall({wire.REQUEST_HEADER.pack(RpcCommand.HELLO, 24) + bytes(24)})\n"
    script += "try: print(len(s.recv(99)))\nexcept ConnectionError: print(0)"
    with closing(proxy.RpcProxy("far", "it", Scripted().near)) as own:
        command = [sys.executable, "-c", script, own.endpoint.split(":")[1]]
        assert subprocess.run(command, capture_output=True, text=True).stdout == "0\n"
        with connected_to(own.endpoint) as connected:
            assert RpcChannel(connected).call(RpcCommand.HELLO, bytes(24))[0] == wire.PROTO_VERSION[0]


def test_a_lenders_server_ends_before_it_answers_a_client_that_is_not_its_parent():
    with socket.create_server(("127.0.0.1", 0)) as probe:
        number = probe.getsockname()[1]
    command = [sys.executable, "-m", child.__name__, str(number), "1", "cpu"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as server:
        print("127.0.0.1:1", file=server.stdin, flush=True)
        found = []

        def connects():
            with suppress(ConnectionRefusedError):
                found.append(connected_to(f"127.0.0.1:{number}"))
            return found

        wait_until(connects)
        with found[0], pytest.raises(ConnectionError):
            RpcChannel(found[0]).call(RpcCommand.HELLO, bytes(24))
        assert server.stdout.read() == "ram\nanother program has connected to its port\n"


def test_a_lender_opens_no_port_to_other_servers(port, caplog):
    with connected_to(port.address) as connected:
        client = RpcChannel(connected)
        client.call(RpcCommand.HELLO, bytes(24))
        client.send_request(20, bytes(80))
        with pytest.raises(ConnectionError):
            client.read_reply(1)
    assert "command 20 of 80 bytes, which no lender takes" in caplog.text
    assert rpc_children() == []


@pytest.mark.parametrize("typed", ["host", "host:0", "host:65536", "a:1,", "tcp://a:1", "a:1,a:1", "a..b:1"])
def test_a_bad_address_is_refused_before_any_file_is_read(typed):
    with pytest.raises(ModelConfigError, match=r"^--rpc .*: (give HOST:PORT|name each server once)"):
        register.candidates(ModelEngineOptions(rpc=typed))


def test_what_keeps_a_server_from_being_used_is_said_with_the_remedy(file, port, monkeypatch):
    port.is_there = False
    with pytest.raises(ModelConfigError, match=f"--rpc {port.address} does not answer .* start the ggml-rpc-server"):
        load(file, port.address)
    with pytest.raises(ConnectionError, match=r"version 10\.0\.1 of RPC, and this llama\.cpp 10\.0\.2"):
        proxy.RpcProxy("far", "it", Scripted((10, 0, 1)).near)
    with pytest.raises(ModelConfigError, match="--rpc a:1 does not go with --engine packed"):
        register.candidates(ModelEngineOptions(engine="packed", rpc="a:1"))
    assert llama_install.rpc_obstacle() is None
    monkeypatch.setattr(llama_install, "_has_backend", lambda name: False)
    with pytest.raises(ModelConfigError, match=r"built without GGML_RPC: run `.* install llama --build`"):
        load(file, port.address)


def keep(cache, name, size):
    assert b"".join(cache.write_through(name, size, [name * (size - 1), name])) == name * size


def kept(folder):
    return sorted(bytes.fromhex(file.name.partition(".")[0]) for file in folder.iterdir())


def test_the_tensor_cache_drops_the_least_recently_used_and_nothing_of_the_model_in_use(tmp_path, monkeypatch):
    monkeypatch.setattr(tensor_cache, "MIN_FREE_DISK_BYTES", 0)
    first = tensor_cache.TensorCache(tmp_path, 30)
    for name in (b"a", b"b", b"c", b"d"):
        keep(first, name, 10)
    assert kept(tmp_path) == [b"a", b"b", b"c"]
    for age, file in enumerate(sorted(tmp_path.iterdir())):
        os.utime(file, (age, age))
    second = tensor_cache.TensorCache(tmp_path, 30)
    with second.open(b"a") as opened:
        assert opened.read() == b"a" * 10
    keep(second, b"e", 21)
    keep(second, b"f", 10)
    assert kept(tmp_path) == [b"a", b"c", b"f"]
    tensor_cache.TensorCache(tmp_path, 20)
    assert kept(tmp_path) == [b"a", b"f"]


def test_the_tensor_cache_keeps_no_part_of_a_tensor_and_spares_the_disk(tmp_path, monkeypatch):
    def cut_short():
        yield b"aaa"
        raise ConnectionError

    def fails(descriptor):
        raise OSError(errno.ENOSPC, "full")

    cache = tensor_cache.TensorCache(tmp_path, 30)
    monkeypatch.setattr(tensor_cache, "MIN_FREE_DISK_BYTES", 1 << 62)
    keep(cache, b"a", 10)
    monkeypatch.setattr(tensor_cache, "MIN_FREE_DISK_BYTES", 0)
    with pytest.raises(ConnectionError):
        list(cache.write_through(b"a", 10, cut_short()))
    monkeypatch.setattr(os, "fsync", fails)
    keep(cache, b"a", 10)
    assert (kept(tmp_path), cache.open(b"a")) == ([], None)
