"""The records by which `run`, `status`, `logs` and `stop` find this user's `dspark serve` processes.

Each server has a folder with its record and a lock file. A background server also has its log there.

Invariants:

- A server locks its file before it writes its record, and the system releases the lock when the process ends. So a
  record that outlives a crash or a reboot never counts as a running server.
- A stop is requested through a file, and the server then signals itself. That works on Windows too, and cannot hit
  another process that has been given the same process id.
- In a shared home, a server of another machine or container does not count as running. Its loopback URL may belong to
  any other program here, which must not get its API key.
- A record holds no API key. Its folder is private, because it holds the status token.
"""

import json
import os
import shutil
import time
from contextlib import suppress
from dataclasses import asdict, dataclass, field, fields
from pathlib import Path

from msgspec import Struct

from dspark import system
from dspark.process.files.user_folders import user_folder

LOCK_FILE = "lock"
LOG_FILE = "server.log"
RECORD_FILE = "server.json"
READY_FILE = "ready"
STOP_FILE = "stop"
EMBEDDINGS_FILE = "embeddings"
SEVERAL_MODELS = "several models"
KEPT_LOGS = 5
"""The number of ended background servers whose logs are kept."""


@dataclass(frozen=True, slots=True, kw_only=True)
class InstanceRecord:
    """What a server tells other commands about itself. `target` is the `canonical_name` of its model."""

    pid: int
    port: int
    url: str
    target: str
    listens_on_all_ipv4: bool = False
    api_key_file: str | None = None
    has_key_from_variable: bool = False
    """Whether its API key comes from `VLLM_API_KEY`, where its user's other commands find it too."""
    process_identity: str = ""
    """Distinguishes this process from a process with the same id on another machine."""
    shutdown_timeout_s: int = 30
    """The server's --shutdown-timeout."""
    has_several_models: bool = False
    """Whether it loads models on request. Its `target` is then `SEVERAL_MODELS`."""
    models_dir: str | None = None
    """The absolute path of its --models-dir, in which a chat finds the files of its model."""
    status_token: str = field(default="", repr=False)
    """What `dspark status` sends to `url` in place of an API key."""


class ServerInstance(Struct, frozen=True):
    """A server that runs or has run."""

    folder: Path
    record: InstanceRecord

    @property
    def log(self) -> Path:
        return self.folder / LOG_FILE

    def describe(self) -> str:
        return f"{self.record.target} at {self.record.url} (process {self.record.pid})"

    def serves(self, model: str) -> bool:
        """Return whether this is a server of the one model that a user's name stands for. Raises UserError."""
        from dspark.hub import model_names

        if self.record.has_several_models:
            return False
        return canonical_name(model) == self.record.target or model_names.is_same_model(
            model_names.resolve(model), model_names.resolve_stored(self.record.target)
        )

    def is_ready(self) -> bool:
        """Return whether the server has finished starting."""
        return (self.folder / READY_FILE).exists()

    def serves_embeddings(self) -> bool:
        """Return whether the only model of a ready server is an embedding model."""
        return (self.folder / EMBEDDINGS_FILE).exists()

    def is_running(self) -> bool:
        """Return whether the server runs on this machine. In a shared home, another machine may hold the lock."""
        return self.is_locked() and system.identify_process(self.record.pid) == self.record.process_identity

    def is_locked(self) -> bool:
        """Return whether a process on any machine holds the server's lock file."""
        return is_file_locked(self.folder / LOCK_FILE)


def is_file_locked(path: Path) -> bool:
    with suppress(OSError), path.open("r+b") as file:
        return not system.try_lock(file.fileno())
    return False


def state_root() -> Path:
    """Return the folder for the state of servers and clusters. Raises RuntimeError if the user has no home."""
    return user_folder("state", needs_home=True).absolute()


def _servers_root() -> Path:
    return state_root() / "_servers"  # no cluster can have this name


def canonical_name(model: str) -> str:
    """Return a model's name in a form that means the same in every working directory."""
    from dspark.hub import hub

    path = os.path.expanduser(model)
    return os.path.realpath(path) if os.path.exists(path) else hub.canonical_name(model)


def list_recorded_servers() -> list[ServerInstance]:
    """Return all servers that have a record, the oldest first."""
    try:
        folders = sorted(_servers_root().iterdir())
    except OSError, RuntimeError:
        return []
    field_names = {record_field.name for record_field in fields(InstanceRecord)}
    instances = []
    for folder in folders:
        with suppress(OSError, ValueError, TypeError):  # it is being written or removed
            stored_fields = dict(json.loads((folder / RECORD_FILE).read_bytes()))
            record = InstanceRecord(**{name: value for name, value in stored_fields.items() if name in field_names})
            instances.append(ServerInstance(folder, record))
    return instances


def running() -> list[ServerInstance]:
    """Return the servers that are starting or serving, the oldest first."""
    return [instance for instance in list_recorded_servers() if instance.is_running()]


def find_this_server() -> ServerInstance | None:
    """Return the server that this process is, or None if it has no record."""
    return next((instance for instance in running() if instance.record.pid == os.getpid()), None)


def mark_embedding_server() -> None:
    """Note that this process's only model is an embedding model, which shows only after its record is written."""
    if instance := find_this_server():
        with suppress(OSError):  # a chat then gets the server's own refusal
            (instance.folder / EMBEDDINGS_FILE).touch()


def create_folder() -> Path:
    """Create the folder of a new server, and remove old folders. Raises OSError, or RuntimeError without a home."""
    ended_servers = [instance for instance in list_recorded_servers() if not instance.is_locked()]
    servers_to_keep = [instance for instance in ended_servers if instance.log.exists()][-KEPT_LOGS:]
    for instance in ended_servers:
        if instance not in servers_to_keep:
            shutil.rmtree(instance.folder, ignore_errors=True)
    folder = _servers_root() / f"{time.time_ns()}-{os.getpid()}"
    folder.mkdir(0o700, parents=True)
    return folder


def publish(folder: Path, record: InstanceRecord) -> None:
    """Mark this process as a running server. Raises OSError."""
    # The descriptor is never closed, so that `dspark stop` returns only when the model's memory is free.
    system.try_lock(system.open_private(folder / LOCK_FILE, os.O_RDWR | os.O_CREAT))
    (folder / RECORD_FILE).write_text(json.dumps(asdict(record)), "utf-8")
