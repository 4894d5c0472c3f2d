"""Starts a worker or loads a verifier for a test, without HTTP."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from dspark.app.console import say
from dspark.app.serving import standalone, worker_setup
from dspark.app.serving.local_worker import LocalWorker
from dspark.startup.settings import DecodingOptions, DraftingOptions, ModelOptions
from dspark.startup.settings.verifier import VerifierOptions
from dspark_spark.build import LoadedVerifier


@contextmanager
def one_local_worker(
    options: ModelOptions, speculative: str, *, restart: bool, log: Callable[[str], None] = say, copy: bool = True
) -> Iterator[LocalWorker | None]:
    """Run a worker process for the duration of the block. Yield None if the configuration needs none."""
    pair = standalone.open_pair(options, speculative, log)
    with worker_setup.local_workers(options, pair, 1, DraftingOptions(copy=copy), restart=restart, log=log) as workers:
        yield workers[0] if workers else None


def build_spark(
    options: ModelOptions,
    speculative: str,
    worker: str | Sequence[str] | None,
    deadline_ms: int,
    workers_file: Path | None = None,
) -> LoadedVerifier:
    """Load a verifier that drafts at a fixed depth. `worker` is one address, several, or None."""
    decoding = DecodingOptions(speculative=speculative, draft_deadline_ms=deadline_ms, adaptive_depth=False)
    addresses = [worker] if isinstance(worker, str) else worker or ()
    return standalone.load_spark(
        options, VerifierOptions(decoding=decoding, worker_addresses=addresses, workers_file=workers_file)
    )
