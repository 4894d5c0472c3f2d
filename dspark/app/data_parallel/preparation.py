"""Prepares `--data-parallel-size` before any replica starts: it divides the machine, and downloads the files once.

This runs in a short-lived process. Choosing the model's engine (backend) may load torch or llama.cpp and open every
GPU, and the replicas' supervisor would hold that RAM and VRAM for as long as it runs.
"""

import io
import json
import os
import subprocess
import sys
from contextlib import redirect_stdout, suppress
from dataclasses import asdict, dataclass

from pydantic import TypeAdapter

from dspark import system
from dspark.app.console import say
from dspark.app.data_parallel.shares import ReplicaShare, divide_cores, divide_gpus, divide_llama_gpus
from dspark.app.instances import children, lifetime
from dspark.app.serving import model_setup, process_setup
from dspark.app.serving.placement import RankPlacement
from dspark.errors import UserError
from dspark.models.config import EmbeddingModelError
from dspark.models.engines.engine import LLAMA, ModelEngine
from dspark.process.children import child_processes, link
from dspark.process.children.child import Child
from dspark.process.children.signals import exit_on_signals
from dspark.process.hardware import topology
from dspark.process.health import progress
from dspark.process.installation import packages
from dspark.process.memory import host_memory
from dspark.process.output import streams
from dspark.startup.request import AUTO
from dspark.startup.settings import LogOptions, ModelOptions
from dspark.startup.worker_origin import WorkerOrigin


@dataclass(frozen=True, slots=True, kw_only=True)
class Deployment:
    """The number of replicas, and the settings that decide which files and hardware they need."""

    replica_count: int
    model: ModelOptions
    place: RankPlacement
    """The tensor-parallel or pipeline ranks of one replica."""
    speculative: str
    """The configuration of speculative decoding, as the user has given it."""
    local_workers: int
    """The number of drafter processes that each replica starts."""
    names_workers: bool
    """Whether the user has given the addresses of remote workers."""
    draft_shortlist: int | None
    """The value of --draft-shortlist, which limits the drafter's vocabulary."""
    logs: LogOptions

    def to_json(self) -> str:
        return json.dumps(asdict(self), default=lambda value: AUTO.value if value is AUTO else os.fspath(value))

    @staticmethod
    def from_json(text: str) -> Deployment:
        return TypeAdapter(Deployment).validate_python(json.loads(text))


@dataclass(frozen=True, slots=True)
class PreparedDeployment:
    shares: list[ReplicaShare]
    serves_embeddings: bool = False


def prepare(deployment: Deployment) -> PreparedDeployment:
    """Download what the replicas will load, and divide the machine. Raises UserError."""
    with exit_on_signals():
        # The child keeps the terminal, for its progress bar.
        command = child_processes.module_command(__name__, str(os.getpid()))
        child = Child(command, stdin=subprocess.PIPE, env=progress.make_child_environment())
        try:
            assert child.process.stdin is not None
            with suppress(BrokenPipeError), child.process.stdin as pipe:
                pipe.write(deployment.to_json().encode())
            result = child.wait_ready() or children.exit_after_failed_start(child)
            child.wait(children.STOP_TIMEOUT_S)  # so that its memory is free
        finally:
            children.stop(child)
    if "error" in result:
        raise UserError(result["error"])
    shares = [ReplicaShare(**fields) for fields in result["shares"]]
    return PreparedDeployment(shares, result.get("serves_embeddings", False))


def _divide_and_download(deployment: Deployment) -> PreparedDeployment:
    place = deployment.place
    threads = choose_threads(deployment)  # before `process_setup.prepare` sets OMP_NUM_THREADS
    options = place.options_for_rank(deployment.model)
    process_setup.prepare(options)
    try:
        target = model_setup.describe(options, place)
    except EmbeddingModelError:
        return _prepare_embedding_model(deployment, options, threads)
    shares = divide_machine(target.engine, deployment.replica_count, threads)
    _announce(shares)
    host_memory.assign_share(shares[0].ram_bytes)
    with redirect_stdout(io.StringIO()):  # each replica reports its drafter and its plan itself
        model_setup.resolve(
            options,
            target,
            deployment.speculative,
            place,
            workers=deployment.local_workers,
            worker_origin=WorkerOrigin.USER if deployment.names_workers else WorkerOrigin.CALLER,
            has_remote_workers=deployment.names_workers,
            draft_shortlist=deployment.draft_shortlist,
        )
    return PreparedDeployment(shares)


def _prepare_embedding_model(deployment: Deployment, options: ModelOptions, threads: int) -> PreparedDeployment:
    from dspark.app.serving.embedding_server import EmbeddingServer

    model = EmbeddingServer(options, deployment.place, "workers" if deployment.names_workers else None).plan()
    shares = _divide_cores_and_ram(divide_llama_gpus(model.gpus, deployment.replica_count), threads, ranks=1)
    _announce(shares)
    return PreparedDeployment(shares, serves_embeddings=True)


def _announce(shares: list[ReplicaShare]) -> None:
    for replica_index, share in enumerate(shares):
        say(f"replica {replica_index} gets {share.describe()}")


def choose_threads(deployment: Deployment) -> int:
    """Return the compute threads of each rank of a replica. A number that the user has given is not divided."""
    threads = process_setup.resolve_threads(deployment.model)
    if deployment.model.threads is not AUTO or "OMP_NUM_THREADS" in os.environ:
        return threads
    return max(1, threads // (deployment.replica_count * deployment.place.size))


def divide_machine(engine: ModelEngine, replica_count: int, threads: int) -> list[ReplicaShare]:
    """Return the share of each replica that runs `engine` with `threads` for each rank. Raises UserError."""
    gpus = divide_gpus(engine, replica_count)
    if not gpus[0] and engine.name != LLAMA:  # llama.cpp can map the file, and then replicas share its pages
        _check_weights_fit(engine, replica_count)
    return _divide_cores_and_ram(gpus, threads, engine.options.ranks)


def _divide_cores_and_ram(gpus_by_replica: list[list[str]], threads: int, ranks: int) -> list[ReplicaShare]:
    """Return each replica's share of the cores and the RAM. `gpus_by_replica` has the GPUs of each replica."""
    replica_count = len(gpus_by_replica)
    is_on_cpu = not gpus_by_replica[0]
    cores = topology.fastest(topology.cores())
    total_threads = threads * ranks * replica_count
    has_enough_cores = total_threads <= len(cores)
    if is_on_cpu and not has_enough_cores:
        say(
            f"warning: the replicas' {total_threads} threads compete for {len(cores)} cores: "
            "lower --data-parallel-size or --threads"
        )
    # A replica on a GPU is not pinned, since that could tie it to the NUMA node that is far from its GPU.
    is_pinned = system.IS_LINUX and is_on_cpu and has_enough_cores
    cpus_by_replica = divide_cores(cores if is_pinned else [], replica_count)
    ram_bytes = host_memory.free_bytes() // replica_count
    return [
        ReplicaShare(threads=threads, ram_bytes=ram_bytes, cpus=cpus, gpus=gpus)
        for cpus, gpus in zip(cpus_by_replica, gpus_by_replica, strict=True)
    ]


def _check_weights_fit(engine: ModelEngine, replica_count: int) -> None:
    weight_bytes = engine.footprint().weight_bytes
    installed_bytes = host_memory.free_bytes(steady=True)
    if replica_count * weight_bytes > installed_bytes:
        raise UserError(
            f"--data-parallel-size {replica_count}: each replica holds {weight_bytes / 2**30:.1f} GiB of weights, and "
            f"this machine has {installed_bytes / 2**30:.1f} GiB of RAM: lower it, or take a smaller model"
        )


def main() -> None:
    """Run the child's side of `prepare`."""
    link.connect()
    deployment = Deployment.from_json(sys.stdin.read())
    streams.prepare()
    deployment.logs.start("spark")
    with lifetime.tie_to_parent(int(sys.argv[1])):
        result: dict[str, object]
        try:
            with packages.explain_missing_torch("this command, as it is given,"):
                result = asdict(_divide_and_download(deployment))
        except UserError as error:
            result = {"error": str(error)}
        link.send(link.ChildEvent.READY, **result)


if __name__ == "__main__":
    main()
