"""The real HAProxy in front of mock replicas that answer with their number."""

import json
import os
import signal
import socket
import struct
import subprocess
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import httpx

from dspark.app.router import control, takeover
from dspark.app.router.settings import DEFAULT_SETTINGS, RouterSettings
from tests.router.routers import free_port, haproxy_command, private_network, running_router
from tests.support.processes import wait_until

SYSTEM = {"role": "system", "content": "You are a careful assistant. " * 200}
SILENT = "never answers"
CHAT = "/v1/chat/completions"
TAKE_OVER = RouterSettings(take_over=True)


class Replica(BaseHTTPRequestHandler):
    """Answers with its number in a header. The body of a request with `X-Hold` waits for the test."""

    def do_GET(self):
        self.answer(200)

    def do_OPTIONS(self):
        """Ignore a probe of load, which gets here only when the router has given up on it."""

    def do_POST(self):
        self.server.has_request = True
        self.server.received = (self.headers, self.read_body())
        self.server.posts += 1
        if self.server.status is None:  # it dies before its first byte
            self.server.shutdown()
            self.server.server_close()
        elif self.server.status == SILENT:
            self.server.released.wait()
        else:
            self.answer(self.server.status)

    def read_body(self):
        if "Content-Length" in self.headers:
            return self.rfile.read(int(self.headers["Content-Length"]))
        body = b""
        while size := int(self.rfile.readline(), 16):
            body += self.rfile.read(size + 2)[:size]
        self.rfile.readline()
        return body

    def answer(self, status):
        with suppress(OSError):
            self.send_response(status)
            self.send_header("X-Replica", self.server.number)
            self.send_header("Content-Length", 2)
            self.end_headers()
            if "X-Hold" in self.headers:
                self.server.released.wait()
            self.wfile.write(b"ok")

    def log_message(self, *_):
        pass


class DyingReplica(Replica):
    """Closes its connections without an answer, as a killed process does before its port closes."""

    def do_POST(self):
        self.read_body()
        self.server.posts += 1


class ResettingReplica(Replica):
    """Resets its connections unread, as the kernel does with those that a killed process has not accepted."""

    def do_POST(self):
        self.server.posts += 1
        self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.rfile.close()
        self.connection.close()


class ReplicaServer(ThreadingHTTPServer):
    request_queue_size = 256


class Fleet:
    """Four replicas, of which the router starts with the first two."""

    def __init__(self, folder, stack, settings=DEFAULT_SETTINGS, stdout=None):
        self.folder = folder
        self.stack = stack
        self.machine = stack.enter_context(private_network())
        self.released = threading.Event()
        self.replicas = [self.start_replica(number) for number in range(4)]
        self.urls = [f"http://127.0.0.1:{replica.server_port}" for replica in self.replicas]
        self.port = free_port()
        command = haproxy_command(folder, self.port, self.urls[:2], settings)
        self.url = stack.enter_context(running_router(command, self.port, stdout=stdout))
        self.client = stack.enter_context(httpx.Client(base_url=self.url, timeout=60, trust_env=False))
        stack.callback(self.released.set)

    def start_replica(self, number, host="127.0.0.1"):
        replica = self.stack.enter_context(ReplicaServer((host, 0), Replica))
        replica.number = number
        replica.status = 200
        replica.posts = 0
        replica.has_request = False
        replica.released = self.released
        threading.Thread(target=replica.serve_forever, args=(0.01,), daemon=True).start()
        self.stack.callback(replica.shutdown)
        return replica

    def route(self, path, body, headers=None):
        content = json.dumps(body).replace("/", "\\/")  # with all the escapes that clients use
        return int(self.client.post(path, content=content, headers=headers).raise_for_status().headers["X-Replica"])

    def send(self, data):
        """Send bytes on a new connection, and return that."""
        connection = self.stack.enter_context(socket.create_connection(("127.0.0.1", self.port), timeout=90))
        connection.sendall(data)
        return connection

    def hold(self, body):
        return self.stack.enter_context(self.client.stream("POST", CHAT, json=body, headers={"X-Hold": "1"}))

    def use(self, *numbers):
        return control.set_replicas(str(self.folder), [(number, self.urls[number]) for number in numbers])

    def use_all(self):
        wait_until(lambda: all(seat["is_up"] for seat in self.use(0, 1, 2, 3)), 20)

    def busy(self, number):
        """Give a replica one open request for the block, so that a request without affinity goes to another."""
        return self.client.stream("GET", f"/metrics?replica={number}", headers={"X-Hold": "1"})


def start_router(fleet, settings):
    """Start another router in the fleet's folder and on its port."""
    router = subprocess.Popen(haproxy_command(fleet.folder, fleet.port, fleet.urls[:2], settings))
    fleet.stack.enter_context(router)
    fleet.stack.callback(router.kill)
    return router


def replace_router(fleet, settings=TAKE_OVER):
    folder = str(fleet.folder)
    old_pid = takeover.running_pid(folder)
    new = start_router(fleet, settings)
    wait_until(lambda: new.poll() is not None or takeover.hand_over(folder, old_pid), 60)
    assert new.poll() is None
    takeover.release_queue(folder, old_pid)
    os.kill(old_pid, signal.SIGUSR1)
    wait_until(lambda: takeover.running_pid(folder) == new.pid, 20)
    return new


def turns(opening, turn):
    later = [{"role": "assistant", "content": "An answer."}, {"role": "user", "content": "Go on."}]
    return [{"content": opening, "role": "user"}, *later * turn]


def chat(question, turn):
    return CHAT, {"messages": [SYSTEM, *turns(question, turn)]}
