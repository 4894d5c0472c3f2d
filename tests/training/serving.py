"""Serves a trained drafter on the packed engine, in the test's process."""

from contextlib import contextmanager

from dspark.app.options.settings import Drafting, Link, WorkerHttp
from dspark.app.serving import worker_setup
from dspark_workers import server
from tests.drafters.on_llama_cpp.served import machine_of, served

_CACHE_TYPES = ("cache_type_k", "cache_type_v", "cache_type_k_draft", "cache_type_v_draft")
_PACKED = {"engine": "packed", "flash_attn": "auto", "max_context": 512} | dict.fromkeys(_CACHE_TYPES, "f16")


def worker_without_lookup(target, drafter):
    """Build a worker whose drafts all come from the network. A tiny model repeats itself, so lookup would be right."""
    machine = machine_of(target, **_PACKED)
    drafting = Drafting(stop_below=0.0, copy=False)
    settings = worker_setup.worker_settings(machine, drafting, Link(), WorkerHttp(), drafter, "tcp://127.0.0.1:0", 1)
    return server.build(settings)


@contextmanager
def served_with(target, drafter):
    with served(target, {"model": str(drafter)}, worker=worker_without_lookup(target, drafter), **_PACKED) as serving:
        assert serving.pair.drafter.directory == drafter
        yield serving
