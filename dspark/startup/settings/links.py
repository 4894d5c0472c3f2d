"""Declares the options for connections to other machines. `binding` turns each field into a flag.

A paired machine drafts, and may also compute a part of the model, or *lend* its memory as a llama.cpp RPC server.
"""

from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Annotated, ClassVar

from typer import Option

from dspark.startup.settings import common


class ComputeMode(StrEnum):
    """Whether a server chooses how to split its model with paired machines, or must split it in one way."""

    AUTO = "auto"
    RANKS = "ranks"
    STAGES = "stages"
    ALWAYS = "always"
    OFF = "off"

    @property
    def forces_ranks(self) -> bool:
        return self in (ComputeMode.RANKS, ComputeMode.ALWAYS)


@dataclass(frozen=True, slots=True)
class JoiningOptions:
    """The server's options for paired machines."""

    TITLE: ClassVar[str] = "A second machine"
    OFF: ClassVar[str] = "off"

    invite: Annotated[
        bool, Option("--invite", help="Print a code with which another machine can pair with this one: `dspark join`.")
    ] = False
    join_listen: Annotated[
        str,
        Option(
            metavar="HOST:PORT",
            help="The address at which paired machines connect; --invite uses the next port too. Nothing listens "
            "there without a pairing or --invite. 'off' serves without paired machines.",
        ),
    ] = "0.0.0.0:7780"
    compute: Annotated[
        ComputeMode,
        Option(
            help="How to split the model with machines that run `dspark join --compute`. 'auto' chooses between two "
            "tensor-parallel ranks, pipeline stages and working alone. 'ranks' and 'stages' force that layout, even "
            "at a loss. 'always' is the same as 'ranks'."
        ),
    ] = ComputeMode.AUTO
    lenders: Annotated[
        int,
        Option(
            min=0,
            max=15,
            help="Wait for this many machines that run `dspark join --lend`, and offload layers to them unless this "
            "machine's GPUs hold the model. With `dspark spark`, they use its --secret-file instead of a pairing.",
        ),
    ] = 0


@dataclass(frozen=True, slots=True)
class LendOptions:
    """The options with which a paired machine takes offloaded layers of the server's model."""

    TITLE: ClassVar[str] = "Lending memory"

    lend: Annotated[
        bool,
        Option(
            "--lend",
            help="Also offer this machine's GPUs, or else its memory, for a model that does not fit the other one. "
            "That machine can then run any code here as you.",
        ),
    ] = False
    lend_cache_gib: Annotated[
        float,
        Option(
            min=0,
            callback=common.finite_gib,
            help="The size limit, in GiB, of the disk cache that saves receiving weights again.",
        ),
    ] = 64.0
    secret_file: Annotated[
        Path | None, Option(help="In place of a pairing: the secret of the `dspark spark --lenders` at HOST.")
    ] = None
    lender_number: Annotated[
        int, Option(min=0, max=14, help="With --secret-file: which of its lenders this is, counting from 0.")
    ] = 0


@dataclass(frozen=True, slots=True)
class LinkOptions:
    """The keys and wire versions of the link between verifier and worker."""

    TITLE: ClassVar[str] = "Link between verifier and worker"

    secret_file: Annotated[
        Path | None,
        Option(
            help="A file with a random secret of 16 bytes or more, which authenticates and encrypts the links to "
            "workers, ranks and stages. Give all ends the same, and make it readable by you alone."
        ),
    ] = None
    private_network: Annotated[
        bool,
        Option(
            "--private-network",
            help="State that nobody else can read or change this network's traffic. The secret then only "
            "authenticates, and UCX, NCCL and gloo may run between hosts. Give it to all ends or to none.",
        ),
    ] = False
    curve_secret_key: Annotated[
        Path | None,
        Option(help="The file with this end's secret CURVE key, made by `dspark keys`. CURVE encrypts tcp:// links."),
    ] = None
    curve_server_key: Annotated[Path | None, Option(help="The file with the worker's public CURVE key.")] = None
    curve_clients: Annotated[
        Path | None,
        Option(help="The file with the public CURVE keys of the verifiers that may connect, one on each line."),
    ] = None
    tls_ca: Annotated[Path | None, Option(help="The PEM file of your private CA, for tls+tcp:// links.")] = None
    tls_certificate: Annotated[Path | None, Option(help="The PEM file of this end's TLS certificate.")] = None
    tls_key: Annotated[
        Path | None, Option(help="The PEM file of this end's private TLS key. Make it readable by you alone.")
    ] = None
    allow_v1: Annotated[
        bool,
        Option(
            "--allow-v1",
            help="Also speak wire version 1, which sends no draft distributions and so drafts for greedy requests "
            "only.",
        ),
    ] = False
