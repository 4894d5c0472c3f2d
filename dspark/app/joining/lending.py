"""The second machine's side of lending: the service that `dspark join --lend` adds."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager

from dspark.app.console import say
from dspark.app.options.settings import Lend, ModelOptions
from dspark.app.serving import cores
from dspark.errors import UserError
from dspark.pairing.link import Service
from dspark.pairing.shared_secret import VERIFIER, SecretStore, lender_name
from dspark_proto.join.messages import MEMORY

TRUST = (
    "lending: the other machine can run any code here as you, since llama.cpp's RPC server trusts its client; "
    "and this machine can read and change the texts that it computes"
)


@contextmanager
def services(lend: Lend, machine: ModelOptions) -> Iterator[dict[str, Service]]:
    """None without --lend. Raises UserError."""
    if not lend.lend:
        yield {}
        return
    from dspark.models.engines.llama_cpp import llama_install
    from dspark.models.engines.llama_cpp.rpc import shelf
    from dspark.models.engines.llama_cpp.rpc.lender import Lender, Lending

    if reason := llama_install.rpc_obstacle():
        raise UserError(f"--lend: {reason}")
    threads = cores.choose(machine.threads).threads
    device = "cpu" if machine.n_gpu_layers == 0 else "auto"
    most_bytes = int(min(lend.lend_cache_gib, 2**30) * 2**30)
    say(TRUST)
    with closing(Lender(Lending(threads, shelf.usual_folder(), most_bytes, device))) as lender:
        yield {MEMORY: lambda request: lender.connect()}


def secret_store(lend: Lend, words: list[str]) -> SecretStore | None:
    """None without --secret-file. Raises UserError."""
    if lend.secret_file is None:
        return None
    if not lend.lend or len(words) != 1:
        raise UserError("--secret-file is for `dspark join HOST --lend`: to draft with a secret, run `dspark worker`")
    return SecretStore(lend.secret_file, lender_name(lend.lender_number), "host", [VERIFIER])
