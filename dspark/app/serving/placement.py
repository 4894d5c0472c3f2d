"""Works out this process's rank under tensor or pipeline parallelism, from its options or torchrun's variables."""

import ipaddress
import os
from collections.abc import MutableMapping
from copy import replace
from dataclasses import dataclass

from dspark.app import systems
from dspark.app.serving import cores
from dspark.errors import UserError
from dspark.process.access import host_names
from dspark.startup.request import AUTO
from dspark.startup.settings import ModelOptions, ParallelismOptions

MASTER_PORT = 29500
_TORCHRUN_VARIABLES = ("RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT")


@dataclass(frozen=True, slots=True)
class RankPlacement:
    """This process's position in its rank group. Without tensor or pipeline parallelism it is rank 0 of 1."""

    options: ParallelismOptions
    rank: int
    size: int
    local_rank: int
    """The rank's number among the `local_size` ranks of its node."""
    local_size: int
    address: str
    port: int
    """The rendezvous port. With 0, rank 0 picks a free port."""
    starts_local_ranks: bool = False
    """Whether this process starts the other ranks of its node."""
    uses_torchrun_store: bool = False
    """Whether torchrun's agent already listens on `port`, so that rank 0 must publish its own port there."""

    @property
    def owns_group(self) -> bool:
        """Whether this process starts all other ranks, and so can start them again."""
        return self.starts_local_ranks and self.is_one_node

    @property
    def is_one_node(self) -> bool:
        return self.local_size == self.size

    @property
    def meeting_address(self) -> str:
        """The rendezvous address. Ranks on a single node use loopback, even if torchrun gives another address."""
        return "127.0.0.1" if self.is_one_node and not self.options.master_addr else self.address

    @property
    def meets_on_loopback(self) -> bool:
        """Whether only this machine can reach rank 0. Any name but `localhost` may make it listen on all interfaces."""
        try:
            return ipaddress.ip_address(self.meeting_address).is_loopback
        except ValueError:
            return self.meeting_address == "localhost"

    @property
    def is_pipeline(self) -> bool:
        """Whether the ranks are pipeline stages, and not tensor-parallel ranks."""
        return self.options.pipeline_parallel_size > 1

    def device_count(self, device: str) -> int:
        """Return how many separate memories hold the model: one for each GPU, or on CPUs one for each host."""
        return self.size // self.local_size if device == "cpu" else self.size

    def name(self, role: str) -> str:
        """Return this process's name in the log."""
        return f"{role} rank {self.rank}" if self.rank else role

    def options_for_rank(self, requested: ModelOptions) -> ModelOptions:
        """Return the options with this rank's threads and GPU. Raises UserError for a device that does not suit."""
        if self.size == 1:
            return requested
        if self.options.distributed_backend == "nccl" and not requested.device.startswith("cuda"):
            raise UserError("--distributed-backend nccl needs --device cuda: on CPUs use auto")
        threads = requested.threads
        device = requested.device
        if threads is AUTO and "OMP_NUM_THREADS" not in os.environ:
            threads = max(1, cores.choose().threads // self.local_size)
        device_type, _, first_gpu_index = device.partition(":")
        if device_type == "cuda" and (first_gpu_index.isdigit() or not first_gpu_index):
            device = f"cuda:{int(first_gpu_index or 0) + self.local_rank}"
        return replace(requested, threads=threads, device=device)


def place(options: ParallelismOptions, environment: MutableMapping[str, str] = os.environ) -> RankPlacement:
    """Return this process's place. Raises UserError for options that contradict each other or the environment."""
    if all(name in environment for name in _TORCHRUN_VARIABLES) and environment["WORLD_SIZE"] != "1":
        systems.need_posix("a rank of torchrun")
        return _from_torchrun(options, environment)
    node_count = options.nnodes
    node_rank = options.node_rank
    address = options.master_addr
    size_flag, given_size = _read_size(options)
    size = given_size or node_count
    if size > 1:
        systems.need_posix(f"{size_flag} {size}")
    if size % node_count:
        raise UserError(f"{size_flag} {size} counts the ranks of all nodes: give a multiple of {node_count}")
    if node_rank >= node_count:
        raise UserError(f"--node-rank {node_rank}: nodes count from 0, and --nnodes is {node_count}")
    if options.headless and not node_rank:
        raise UserError("--headless: node 0 serves; give this node its --node-rank")
    if node_count > 1 and not address:
        raise UserError(f"--nnodes {node_count}: give every node the address of node 0 as --master-addr")
    if address and not host_names.is_well_formed(address):
        raise UserError(f"--master-addr {address}: it is malformed: give the address or the name of node 0")
    local_rank = options.local_rank
    local_size = size // node_count
    return RankPlacement(
        options,
        rank=node_rank * local_size + local_rank,
        size=size,
        local_rank=local_rank,
        local_size=local_size,
        address=(address or "127.0.0.1").strip("[]"),
        port=options.master_port or (MASTER_PORT if node_count > 1 else 0),
        starts_local_ranks=local_rank == 0,
    )


def _read_size(options: ParallelismOptions) -> tuple[str, int | None]:
    """Return the option that counts the ranks, and its value if it is given."""
    if options.pipeline_parallel_size > 1:
        return "--pipeline-parallel-size", options.pipeline_parallel_size
    return "--tensor-parallel-size", options.tensor_parallel_size


def ignore_torchrun(environment: MutableMapping[str, str] = os.environ) -> None:
    """Keep this process and its children from taking themselves for ranks of a job that torchrun has started."""
    environment.pop("RANK", None)


def _from_torchrun(options: ParallelismOptions, environment: MutableMapping[str, str]) -> RankPlacement:
    def read_number(variable: str, default: str = "") -> int:
        if not (text := environment.get(variable, default)).isdecimal():
            raise UserError(f"{variable}={text!r} in the environment is not a number: correct or unset it")
        return int(text)

    rank = read_number("RANK")
    size = read_number("WORLD_SIZE")
    address = environment["MASTER_ADDR"]
    port = read_number("MASTER_PORT")
    local_rank = read_number("LOCAL_RANK", "0")
    local_size = max(1, read_number("LOCAL_WORLD_SIZE", "1"))
    has_address = bool(address) and host_names.is_well_formed(address)
    if rank >= size or not has_address or not 0 < port < 65536:
        raise UserError("the environment needs a RANK below WORLD_SIZE, a MASTER_ADDR, and a MASTER_PORT up to 65535")
    for flag, option_value, variable, environment_value in (
        (*_read_size(options), "WORLD_SIZE", size),
        ("--nnodes", options.nnodes > 1 and options.nnodes, "WORLD_SIZE", size // local_size),
        ("--node-rank", options.node_rank, "RANK", rank // local_size),
        ("--master-addr", options.master_addr, "MASTER_ADDR", address),
        ("--master-port", options.master_port, "MASTER_PORT", port),
    ):
        if option_value and option_value != environment_value:
            raise UserError(
                f"{flag} {option_value} contradicts {variable}={environment[variable]} in the environment: remove one"
            )
    ignore_torchrun(environment)  # for the workers that `serve` starts
    uses_torchrun_store = environment.get("TORCHELASTIC_USE_AGENT_STORE") == "True"
    return RankPlacement(
        options, rank, size, local_rank, local_size, address.strip("[]"), port, uses_torchrun_store=uses_torchrun_store
    )
