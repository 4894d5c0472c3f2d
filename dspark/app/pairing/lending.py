"""`dspark join --lend`: runs llama.cpp's RPC server, to which the paired server offloads layers of its model.

The RPC server caches tensors of 64 KiB or more on disk, and evicts the least recently used. The SHA-256 of each is
checked at every load, and a damaged tensor is sent again.
"""

from collections.abc import Iterator
from contextlib import closing, contextmanager

from dspark.app.console import say
from dspark.app.pairing.network.link import Service
from dspark.app.pairing.network.shared_secret import VERIFIER, SecretStore, lender_name
from dspark.app.serving import cores
from dspark.errors import UserError
from dspark.startup.request import given_or
from dspark.startup.settings import LendOptions, ModelOptions
from dspark_proto.join.messages import MEMORY

TRUST_WARNING = (
    "lending: the other machine can run any code here as you, since llama.cpp's RPC server trusts its client; "
    "and this machine can read and change the texts that it computes"
)


@contextmanager
def open_services(lend: LendOptions, options: ModelOptions) -> Iterator[dict[str, Service]]:
    """Yield the services that --lend offers to the paired server, by name. Without that option there are none.

    Raises UserError if llama.cpp's RPC server is not available.
    """
    if not lend.lend:
        yield {}
        return
    from dspark.models.engines.llama_cpp import llama_install
    from dspark.models.engines.llama_cpp.rpc import tensor_cache
    from dspark.models.engines.llama_cpp.rpc.lender import Lender, LenderSettings

    if reason := llama_install.rpc_obstacle():
        raise UserError(f"--lend: {reason}")
    threads = cores.choose(given_or(options.threads, None)).threads
    device = "cpu" if options.n_gpu_layers == 0 else "auto"
    cache_bytes = int(lend.lend_cache_gib * 2**30)
    say(TRUST_WARNING)
    with closing(Lender(LenderSettings(threads, tensor_cache.default_folder(), cache_bytes, device))) as lender:
        yield {MEMORY: lambda request: lender.connect()}


def secret_store(lend: LendOptions, arguments: list[str]) -> SecretStore | None:
    """Return the pairings that are derived from --secret-file, or None without that option.

    `arguments` are the positional arguments of `dspark join`. Raises UserError if the options do not fit together.
    """
    if lend.secret_file is None:
        return None
    if not lend.lend or len(arguments) != 1:
        raise UserError("--secret-file is for `dspark join HOST --lend`: to draft with a secret, run `dspark worker`")
    return SecretStore(lend.secret_file, lender_name(lend.lender_number), peer_role="host", peer_names=[VERIFIER])
