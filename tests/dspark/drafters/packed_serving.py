"""Serves a target on the packed engine with a worker, in the test's process, and records the drafts of every round."""

from pathlib import Path

from tests.dspark.drafters.on_llama_cpp.served import served, worker_of

_CACHE_TYPES = ("cache_type_k", "cache_type_v", "cache_type_k_draft", "cache_type_v_draft")
_WITHOUT_LLAMA_CPP = {"flash_attn": "auto"} | dict.fromkeys(_CACHE_TYPES, "f16")


def served_with_worker(target, drafter, dtype="fp32", drafter_engine="packed", workers_target=None):
    """Return the context manager of `served`. `workers_target` is the worker's own copy of the target's files."""
    worker = worker_of(
        workers_target or target, Path(drafter), dtype=dtype, engine=drafter_engine, **_WITHOUT_LLAMA_CPP
    )
    return served(target, worker=worker, dtype=dtype, engine="packed", **_WITHOUT_LLAMA_CPP)
