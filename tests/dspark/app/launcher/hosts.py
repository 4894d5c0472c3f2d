"""Hosts made of network namespaces. A switch in a namespace of its own joins them, and none has a way out."""

import ctypes
import shutil
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import psutil
import pytest

from tests.dspark.app.launcher.conftest import PATIENCE_S
from tests.support.processes import wait_until

SERVER_LIFETIME_S = 4 * 3600
"""Ends the servers of a killed test run. A control plane must outlast all its module's tests, on a busy machine too."""


class Host:
    """Its own name resolves to 127.0.1.1, as on Debian. It has its own /run."""

    def __init__(self, name, home):
        self.name, self.home, self.servers = name, home, []
        (home / f"{name}.hosts").write_text(f"127.0.0.1 localhost\n127.0.1.1 {name}\n")
        script = f"hostname {name}; mount --bind {home}/{name}.hosts /etc/hosts; mount -t tmpfs run /run"
        command = ["unshare", "--net", "--uts", "--mount", "sh", "-ec", f"{script}; ip link set lo up; echo; read _"]
        self.holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        if not self.holder.stdout.readline():
            self.holder.communicate()
            pytest.skip("network namespaces are not permitted here")
        self.prefix = ["nsenter", f"--target={self.holder.pid}", "--net", "--uts", "--mount"]

    def sh(self, script):
        done = subprocess.run([*self.prefix, "sh", "-ec", script], capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def serve(self, command, port=None, address="127.0.0.1"):
        log = self.home / f"{self.name}-{len(self.servers)}.out"
        words = [*self.prefix, "timeout", str(SERVER_LIFETIME_S), *command.split()]
        with log.open("w") as output:
            server = psutil.Popen(words, stdout=output, stderr=output)
        self.servers.append(server)

        def listens():
            assert server.poll() is None, log.read_text()
            with suppress(OSError), socket.create_connection((address, port), 1):
                return True

        if port:
            self.submit(wait_until, listens, PATIENCE_S).result()

    def submit(self, function, *arguments):
        """Run in a thread whose sockets, and those of its child processes, are this host's."""

        def inside():
            with open(f"/proc/{self.holder.pid}/ns/net") as namespace:
                assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0
            return function(*arguments)

        return ThreadPoolExecutor(1).submit(inside)

    def close(self):
        for server in (server for server in self.servers if server.poll() is None):
            for process in (*server.children(recursive=True), server):
                with suppress(psutil.NoSuchProcess):
                    process.kill()
            server.wait()
        self.holder.communicate()


class Network:
    """Host number n has 10.77.0.n and fd77::n, and a second interface that leads nowhere."""

    def __init__(self, home):
        need("unshare", "nsenter", "ip")
        self.home, self.hosts = home, []
        self.switch = Host("switch", home)
        self.switch.sh("ip link add bridge0 up type bridge")

    def add(self, name):
        host = Host(name, self.home)
        self.hosts.append(host)
        n = len(self.hosts)
        self.switch.sh(f"ip link add to-{name} up master bridge0 type veth peer name lan{n} netns {host.holder.pid}")
        host.sh(
            f"ip link add odd0 up type veth peer name odd1; ip link set odd1 up; ip addr add 10.66.{n}.1/24 dev odd0;"
            f"ip addr add 10.77.0.{n}/24 dev lan{n}; ip addr add fd77::{n}/64 dev lan{n} nodad; ip link set lan{n} up"
        )
        return host

    def plug(self, name, connected):
        """Packets vanish without a word to either end."""
        self.switch.sh(f"ip link set to-{name} {'master bridge0' if connected else 'nomaster'}")

    def close(self):
        for host in (*self.hosts, self.switch):
            host.close()


def need(*programs):
    if missing := [program for program in programs if not shutil.which(program)]:
        pytest.skip(f"needs {', '.join(missing)}")
