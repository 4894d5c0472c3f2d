"""Declares the options of tensor and pipeline parallelism. `binding` turns each field into a flag.

A *rank* is one of the processes that share the model, which vLLM calls a worker.
"""

from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated, ClassVar

from typer import Option


class RankTransport(StrEnum):
    """The transport over which ranks exchange hidden states."""

    AUTO = "auto"
    SHM = "shm"
    TCP = "tcp"
    GLOO = "gloo"
    NCCL = "nccl"


class RankExchange(StrEnum):
    """The way in which ranks combine their results within a layer."""

    AUTO = "auto"
    COMPACT = "compact"


class RankSamplingMode(StrEnum):
    """The way in which ranks divide the output head and the sampling."""

    VOCABULARY = "vocabulary"
    REPLICATED = "replicated"
    REQUESTS = "requests"


@dataclass(frozen=True, slots=True)
class ParallelismOptions:
    """The options of tensor and pipeline parallelism. `placement` combines them with torchrun's variables."""

    TITLE: ClassVar[str] = "Tensor and pipeline parallelism"
    SPARK_ONLY: ClassVar[tuple[str, ...]] = ("pipeline_parallel_size", "tp_sampler", "rank_exchange", "restart_group")
    """The options that apply only to the served model's ranks, and not to those of a drafter."""

    tensor_parallel_size: Annotated[
        int | None,
        Option(
            "--tensor-parallel-size", "--tp", min=1, help="How many ranks share the model; by default one on each node."
        ),
    ] = None
    pipeline_parallel_size: Annotated[
        int,
        Option(
            min=1,
            help="How many pipeline stages divide the model's layers, on CPUs. They speed up prompts and many streams, "
            "but hardly one chat. Each is a rank, to which the options for nodes and deadlines apply.",
        ),
    ] = 1
    nnodes: Annotated[
        int, Option(min=1, help="How many nodes the ranks run on. Run the same command on each node.")
    ] = 1
    node_rank: Annotated[int, Option(min=0, help="This node's number; node 0 serves.")] = 0
    master_addr: Annotated[str | None, Option(help="The address of node 0 on the ranks' private network.")] = None
    master_port: Annotated[
        int | None,
        Option(
            min=1, max=65535, help="The port where the ranks meet; by default 29500, and on a single node a free one."
        ),
    ] = None
    distributed_backend: Annotated[
        RankTransport,
        Option(
            help="How ranks exchange data. 'auto' takes nccl on GPUs; on CPUs it takes shm on one host and tcp between "
            "hosts, or gloo for more than two ranks with --private-network."
        ),
    ] = RankTransport.AUTO
    tp_sampler: Annotated[
        RankSamplingMode,
        Option(
            help="How ranks split the output head and the sampling: by token ids, not at all, or by requests. The "
            "engine cuda never splits them."
        ),
    ] = RankSamplingMode.VOCABULARY
    rank_exchange: Annotated[
        RankExchange,
        Option(
            help="What ranks on CPUs exchange in each layer. compact sends far less, but its logits differ slightly "
            "from one rank's. auto keeps one rank's bits where the model allows that."
        ),
    ] = RankExchange.AUTO
    join_deadline_s: Annotated[
        float, Option(min=1, max=86_400, help="How many seconds the ranks wait for each other at the start.")
    ] = 120.0
    load_deadline_s: Annotated[
        float, Option(min=1, max=86_400, help="How many seconds to wait for a rank that is loading the model.")
    ] = 900.0
    step_deadline_s: Annotated[
        float, Option(min=1, max=86_400, help="How many seconds a rank may be silent or late before all ranks stop.")
    ] = 8.0
    restart_group: Annotated[
        bool, Option(help="On a single node, start all ranks again when one fails, instead of exiting.")
    ] = True
    headless: Annotated[bool, Option("--headless", hidden=True, help="vLLM's; implied above node 0.")] = False
    local_rank: Annotated[int, Option(hidden=True, min=0, help="Given by the rank that starts this one.")] = 0
