"""The real supervisor on simulated hosts, whose agents answer at once and start no process."""

import asyncio
import functools
import itertools
import json
from dataclasses import dataclass, field
from pathlib import Path

import yaml

from dspark.app.launcher import control, probes, protocol, starting, state
from dspark.app.launcher.backends import LaunchBackend
from dspark.app.launcher.supervisor import ClusterSupervisor
from dspark.app.serving.ports import INHERITED_PORT_VARIABLE
from dspark.process.access import secret_files
from tests.dspark.app.launcher.conftest import PATIENT, read

TWO_HOSTS = {
    "backend": "ssh",
    "target": "./model",
    "deadlines": PATIENT,
    "secrets": {"api_key_file": "keys"},
    "router": {"port": 8000},
    "groups": {"one": {"ranks": ["a"]}, "two": {"ranks": ["b"]}},
}


def simulated(test):
    @functools.wraps(test)
    def run(*arguments, **fixtures):
        asyncio.run(test(*arguments, **fixtures))

    return run


def set_event():
    event = asyncio.Event()
    event.set()
    return event


@dataclass
class Role:
    host: Host
    number: int
    words: list
    weights: str
    model_name: str
    env: dict
    is_alive: bool = True
    is_listening: bool = True
    stop_graces_s: list = field(default_factory=list)

    def values(self, flag):
        return [value for word, value in itertools.pairwise(self.words) if word == flag]

    @property
    def port(self):
        return int((self.values("--port") or self.values("--http-port"))[0])

    def end(self):
        if self.is_alive:
            self.is_alive = False
            self.host.send(process=self.number, exit=1)


class Host:
    """An agent and its channel. While `drained` or `loaded` is clear, its groups do not end or do not become ready.

    While `router_drained` is clear, a router that has closed its port does not end.
    The `stalled_call` never succeeds, as when preflight downloads a model.
    """

    def __init__(self, folder, number):
        self.folder = folder
        self.address = f"10.0.0.{number}"
        self.weights = "first"
        self.model_name = "model"
        self.target_facts = {"is_embedding_model": False}
        self.release = "0.9.0"
        self.protocol_version = protocol.VERSION
        self.stalled_call = None
        self.has_stalled = False
        self.roles = []
        self.backends = {}
        self.models = []
        self.backend_history = []
        self.drained = set_event()
        self.loaded = set_event()
        self.router_drained = set_event()
        self.fails_takeovers = False
        self.stalls_takeovers = False
        self._ports = itertools.count(20000)
        self._outbox = asyncio.Queue()
        self._answering = set()
        folder.mkdir()
        self.write_keys("current-key")

    def write_keys(self, *keys):
        (self.folder / "keys").touch(0o600)
        (self.folder / "keys").write_text("\n".join(keys))

    def role_at(self, port):
        listening = [role for role in self.roles if role.is_alive and role.is_listening]
        owners = [role for role in listening if role.port == port]
        heirs = [role for role in listening if role.env.get(INHERITED_PORT_VARIABLE) == str(port)]
        return next(iter([*owners, *heirs]), None)

    @property
    def group(self):
        return [role for role in self.roles if "spark" in role.words][-1]

    @property
    def routers(self):
        return [role for role in self.roles if "dspark.app.router.program" in role.words]

    def send(self, **message):
        self._outbox.put_nowait(json.dumps({"agent": self.protocol_version, **message}).encode())

    def write(self, line):
        self._answering.add(asyncio.create_task(self._answer(json.loads(line))))

    async def read(self):
        return await self._outbox.get()

    async def close(self):
        pass

    async def _answer(self, call):
        if call["call"] == self.stalled_call:
            self.has_stalled = True
        elif call["call"] == "reach" and self._refuses(**call["with"]):
            self.send(id=call["id"], error="Connection refused")
        else:
            self.send(id=call["id"], result=await getattr(self, f"_{call['call']}", self._accept)(**call["with"]))

    def _refuses(self, address, port):
        return address == self.address and not self.role_at(port)

    async def _find_router(self, folder):
        """Name the youngest router that answers."""
        routers = [role for role in self.routers if role.is_alive and role.is_listening]
        if self.stalls_takeovers and len(routers) > 1:
            self.has_stalled = True
            routers.pop()
        return 1000 + routers[-1].number if routers else None

    async def _write_key(self, path, text):
        secret_files.replace(Path(path), text)

    async def _accept(self, **arguments):
        return "yes"

    async def _hello(self, **arguments):
        return dict.fromkeys(("state", "directory", "home"), str(self.folder))

    async def _release(self, python, env):
        return self.release

    async def _ping(self):
        return self.folder.stat().st_mtime

    async def _hold(self, address, port, shared):
        assert not self.role_at(port)
        return port or next(self._ports)

    async def _inspect(self, python, env, questions):
        if "ram" in questions:
            return {"free_bytes": 0, "resident_bytes": {}}
        target = {"digest": self.weights, "name": self.model_name} | self.target_facts
        service = {"target": target, "drafters": {}, "keys": {}}
        return {
            "versions": {"dspark": "0.9.0"},
            "router": {},
            "interfaces": {self.address: "lan", "127.0.0.1": "lo"},
            "reached_at": [self.address],
            **{"memory": 1 << 30, "shared_memory": None, "memlock": -1, "cores": 2, "gpus": 0},
            **{"cards": [], "visible": []},
            "services": dict.fromkeys(questions["services"], service),
        }

    async def _start(self, number, words, env):
        role = Role(self, number, words, self.weights, self.model_name, env)
        fails = self.fails_takeovers if "--take-over" in words else self.role_at(role.port)
        self.roles.append(role)
        if fails:
            role.end()
        return 1000 + number

    async def _stop(self, number, grace_s):
        role = next(role for role in self.roles if role.number == number)
        role.stop_graces_s.append(grace_s)
        if grace_s and "spark" in role.words:
            await self.drained.wait()
        if role in self.routers:
            role.is_listening = False
            await self.router_drained.wait()
        role.end()

    async def _look(self, url, route, timeout_s, headers):
        role = self.role_at(int(url.rpartition(":")[2]))
        return (200, {"engine": {"weights_digest": role.weights}}) if role and self.loaded.is_set() else (0, {})

    async def _names(self, url, **arguments):
        role = self.role_at(int(url.rpartition(":")[2]))
        return role and (role.values("--served-model-name") or [role.model_name])

    async def _keys(self, key_file, salt):
        return probes.fingerprint_keys(key_file and str(self.folder / key_file), salt)

    async def _route(self, folder, replicas, models):
        self.models = models
        self.backends = dict(replicas)
        self.backend_history.append(self.backends)
        backends = [{"backend_id": backend_id, "is_up": True, "open_requests": 0} for backend_id in self.backends]
        return {"backends": backends, "waiting_requests": 0}


class Simulation:
    """A cluster on the hosts `a`, `b` and `c`, of which `a` has the router."""

    def __init__(self, home: Path):
        self.file = home / "test.yaml"
        self.hosts = {name: Host(home / name, number) for number, name in enumerate("abc", 1)}
        self.a, self.b, self.c = self.hosts.values()
        self.folder = state.ClusterFolder("test")
        self.control = control.ClusterControl(self.folder)
        self.supervising = None

    def write(self, **fields):
        self.file.write_text(yaml.safe_dump({key: value for key, value in (TWO_HOSTS | fields).items() if value}))

    async def launch(self, **fields):
        """Return when the cluster runs or has failed."""
        self.write(**fields)
        backend = LaunchBackend(read(self.file))
        backend.connect = self._connect
        starting.begin_record(backend.cluster, self.folder)
        self.supervising = asyncio.create_task(ClusterSupervisor(backend, self.folder, read).run())
        await self.until(lambda: self.folder.record()["state"] in ("running", "failed"))

    async def _connect(self, host):
        return self.hosts[host.name]

    async def until(self, condition):
        try:
            async with asyncio.timeout(30):
                while not condition():
                    await asyncio.sleep(0.01)
        except TimeoutError:
            raise AssertionError(self.log) from None

    def begin(self, verb, argument=None):
        """Send a request, and return a task with its error, which is empty after a success."""
        answer = self.folder.ask(verb, argument or str(self.file))

        async def await_answer():
            await self.until(answer.exists)
            return answer.read_text()

        return asyncio.create_task(await_answer())

    def apply(self, **fields):
        self.write(**fields)
        return self.begin("apply")

    @property
    def log(self):
        file = self.folder.log(state.LAUNCHER)
        return file.read_text() if file.exists() else ""

    @property
    def status_text(self):
        return control.status_text(self.control.status())

    @property
    def is_healthy(self):
        return self.control.status()["healthy"]

    @property
    def routed(self):
        """The hosts of the replicas to which the router sends requests."""
        urls = self.a.backends.values()
        return sorted(name for name, host in self.hosts.items() for url in urls if f"//{host.address}:" in url)
