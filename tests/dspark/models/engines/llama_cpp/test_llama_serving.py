"""What the endpoint says, and what is tried, while lenders come and go. Their servers and the model are scripted."""

import socket
import threading
from contextlib import closing
from functools import partial
from types import SimpleNamespace

import httpx

from dspark.app.serving import rpc_servers
from dspark.app.serving.endpoints import BoundEndpoint
from dspark.app.serving.split_server import SplitServer
from dspark.models.engines.llama_cpp.rpc import servers, wire
from dspark.startup.settings import HttpOptions
from tests.support.processes import wait_until


class Lenders:
    def __init__(self):
        self.here, self.streams, self.refused = {"a", "b"}, {"a": [], "b": []}, 0

    def connect(self, name):
        if name not in self.here:
            self.refused += 1
            raise ConnectionError("it sleeps")
        near, far = socket.socketpair()
        for reply in (
            bytes([*wire.PROTO_VERSION, 0]) + wire.NO_CONN_CAPS,
            wire.U32.pack(1),
            wire.U64_PAIR.pack(5, 9),
        ):
            wire.RpcChannel(far).send_reply(reply)
        self.streams[name].append(far)
        return near

    def lose(self, name):
        conduit = servers.get_proxy(name)
        self.here.remove(name)
        self.streams[name][-1].close()
        wait_until(lambda: conduit.loss_reason)

    def close(self):
        servers.close_all()
        for stream in self.streams["a"] + self.streams["b"]:
            stream.close()


def test_a_lender_that_left_during_the_download_is_awaited_and_the_one_that_is_away_is_named(monkeypatch, caplog):
    with closing(Lenders()) as lenders, socket.create_server(("127.0.0.1", 0)) as listener:
        monkeypatch.setattr(servers, "lenders", {name: partial(lenders.connect, name) for name in "ab"})
        monkeypatch.setattr(rpc_servers, "RECONNECT_INTERVAL_S", 0.01)
        url, served = "http://{}:{}/v1/models".format(*listener.getsockname()), []

        def load(*_parts):
            for name in "ab":
                servers.get_proxy(name).check()
            return SimpleNamespace(engine=SimpleNamespace())

        def says(text):
            return text in httpx.get(url, timeout=60, trust_env=False).json()["error"]["message"]

        lenders.lose("a")
        verifier = SimpleNamespace(load=load, serve=lambda spark, endpoint: served.extend(endpoint.sockets))
        client = SplitServer(rpc_servers.RpcServers("a,b"), verifier, BoundEndpoint(HttpOptions(), [listener]))
        serving = threading.Thread(target=client.run, daemon=True)
        serving.start()
        wait_until(lambda: lenders.refused or not serving.is_alive())
        assert serving.is_alive()
        assert says("the lender a")
        lenders.here = {"a"}
        wait_until(lambda: says("the lender b does not answer (it sleeps)"))
        before, streams = lenders.refused, len(lenders.streams["a"])
        wait_until(lambda: lenders.refused > before + 2)
        assert len(lenders.streams["a"]) == streams  # each would start a server there
        assert caplog.text.count("the lender b does not answer") == 1
        lenders.here.add("b")
        serving.join(60)
        (copy,) = served
        copy.close()
