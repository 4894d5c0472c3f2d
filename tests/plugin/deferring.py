"""Makes the plugin in the rig defer prefill chunks, as it does on a GPU. On a CPU it takes in every step at once.

vLLM imports this module before it builds the speculator, if `--worker-extension-cls` names its class.
"""

from types import SimpleNamespace

from dspark.models.engines.on_torch.staging import DeviceStaging
from dspark_vllm.proposer import Proposer

_build = Proposer.__init__
_catch_up = Proposer._catch_up


class Extension:
    """Adds nothing to vLLM's worker."""


def build_with_copies(proposer, *arguments, **options):
    _build(proposer, *arguments, **options)
    proposer._download.copies = True
    proposer._download._done = SimpleNamespace(record=lambda: None, synchronize=lambda: None)


def catch_up_aloud(proposer, drafter):
    if proposer._deferred is not None:
        print("the plugin has deferred a chunk beside a round", flush=True)
    _catch_up(proposer, drafter)


Proposer.__init__ = build_with_copies
Proposer._catch_up = catch_up_aloud
DeviceStaging.start_download = lambda staging, *tensors: tuple(tensor.clone() for tensor in tensors)
