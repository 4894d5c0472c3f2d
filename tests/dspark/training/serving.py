"""Serves a trained drafter on the packed engine, in the test's process."""

from contextlib import closing, contextmanager
from copy import replace

from dspark.app.serving import worker_setup
from dspark.app.serving.verifier_setup import VerifierRunner
from dspark.startup.settings import DecodingOptions, DraftingOptions, LinkOptions, WorkerHttp
from dspark.startup.settings.verifier import VerifierOptions
from dspark_spark.requests.defaults import SamplingDefaults
from dspark_workers import server
from tests.dspark.drafters.on_llama_cpp.served import Served, machine_of, started
from tests.support.processes import wait_until
from tests.support.worker_thread import serving

_CACHE_TYPES = ("cache_type_k", "cache_type_v", "cache_type_k_draft", "cache_type_v_draft")
_PACKED = {"engine": "packed", "flash_attn": "auto", "max_context": 512} | dict.fromkeys(_CACHE_TYPES, "f16")


def worker_without_lookup(target, drafter):
    """Build a worker whose drafts all come from the network. A tiny model repeats itself, so lookup would be right."""
    machine = machine_of(target, **_PACKED)
    drafting = DraftingOptions(stop_below=0.0, copy=False)
    settings = worker_setup.worker_settings(
        machine, drafting, LinkOptions(), WorkerHttp(), drafter, "tcp://127.0.0.1:0", 1
    )
    return server.build(settings)


@contextmanager
def served_with(target, drafter, swaps_to=None):
    """Serve at a fixed depth. With `swaps_to`, the workers file names that checkpoint in place of `drafter`."""
    model = started(target, {"model": str(drafter)}, **_PACKED)
    assert model.pair.drafter.directory == drafter
    model = replace(model, pair=replace(model.pair, drafts_locally=False))
    with serving(worker_without_lookup(target, swaps_to or drafter)) as address:
        options = VerifierOptions(decoding=DecodingOptions(draft_deadline_ms=600_000, adaptive_depth=False))
        if swaps_to is None:
            options = replace(options, worker_addresses=[address])
        else:
            options = replace(options, workers_file=swaps_to.parent / "workers")
            options.workers_file.write_text(f"{address} {swaps_to}\n")
        spark = VerifierRunner(model, options, SamplingDefaults()).load()
        with closing(spark.engine.link) as link:
            wait_until(lambda: link.pump() or link.up)
            yield Served(spark, model.pair)
