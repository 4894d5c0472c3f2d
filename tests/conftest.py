"""Fixtures that more than one folder uses. Every server listens on loopback and is ended by its own process id.

They import what they need when they run, so that tests without a model do not wait for torch.
"""

import gc
import json
import os
import shutil
import signal
import sys
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from dspark.app.serving.local_worker import LocalWorker

pytest_plugins = [
    "tests.support.kernel_gpu",
    "tests.support.required",
    "tests.support.shared_costs",
    "tests.support.tiers",
    "tests.support.timeouts",
    "tests.support.ucx",
    "tests.support.llama_cpp_models",
]
# Where llama.cpp is installed it would serve what tests expect to be refused. `with_llama_cpp` switches it on.
os.environ["DSPARK_LLAMA_CPP"] = "0"
# A server under test must not let the machines in that its user has paired, nor announce itself to them.
os.environ["DSPARK_PAIRINGS"] = os.path.join(os.devnull, "pairings")
# Where gdb is installed, llama.cpp would run it for two seconds in every child that a test makes abort.
os.environ.setdefault("GGML_NO_BACKTRACE", "1")
# The idle threads of numpy's BLAS spin after its import and after each call, on cores that other tests need.
os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
# Tests also call the hub's client directly, which fails on a timeout of weeks.
os.environ["HF_HUB_ETAG_TIMEOUT"] = str(min(int(os.environ.get("HF_HUB_ETAG_TIMEOUT", "10")), 3600))
# A test's own `make` must not inherit the options of the one that runs the tests, such as `make -j 3` in `make ci`.
for name in ("MAKEFLAGS", "MFLAGS", "MAKELEVEL", "MAKEOVERRIDES"):
    os.environ.pop(name, None)
# A script's `&` starts a command with SIGINT ignored. Every child would inherit that, and miss a test's Ctrl-C.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture(scope="session", autouse=True)
def private_state_folder(tmp_path_factory):
    """Keep tests from finding, asking or stopping the servers that their user runs."""
    os.environ["XDG_STATE_HOME"] = str(tmp_path_factory.mktemp("state"))


@pytest.fixture(scope="session", autouse=True)
def private_derived_cache(tmp_path_factory):
    """Keep the pass times that are measured beside other tests away from the user's own servers."""
    os.environ["DSPARK_DERIVED_CACHE"] = str(tmp_path_factory.mktemp("derived"))


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Modules and test items live to the end, so the garbage collector would walk them in vain: while they are made,
    and later in every full collection, which stops the servers' threads."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()
        gc.collect()
        gc.freeze()
        keep_torch_to_one_thread()


@pytest.fixture(scope="module", autouse=True)
def freeze_survivors_of_earlier_files() -> None:
    """Keep full garbage collections short for the whole session.

    A server that has run in this process unfreezes all objects when it ends, and tests import large libraries late.
    """
    gc.collect()
    gc.freeze()


def keep_torch_to_one_thread() -> None:
    """The other core runs other tests."""
    if "torch" in sys.modules:
        sys.modules["torch"].set_num_threads(1)


def pytest_unconfigure() -> None:
    """Triton's bindings print pages about leaks where objects are still frozen at exit."""
    if "triton" in sys.modules:
        gc.unfreeze()


@dataclass(frozen=True)
class TinyPair:
    """A random target directory and a drafter directory that fits it."""

    target: Path
    drafter: Path

    def speculative(self, depth: int | None = None, **fields: object) -> str:
        value: dict[str, object] = {"method": "dspark", "model": str(self.drafter), **fields}
        if depth is not None:
            value["num_speculative_tokens"] = depth
        return json.dumps(value)


def write_pair(folder: Path, **sizes: int) -> TinyPair:
    from dspark.random_models.tiny_pair import write_drafter, write_target

    keep_torch_to_one_thread()
    target = write_target(folder / "target", scale=0.04, **sizes)
    return TinyPair(target, write_drafter(folder / "drafter", target))


@pytest.fixture(scope="session")
def tiny_pair(tmp_path_factory: pytest.TempPathFactory) -> TinyPair:
    """A pair that only torch runs. A process needs seconds to import that, so start processes on `packed_pair`."""
    return write_pair(tmp_path_factory.mktemp("tiny"))


@pytest.fixture(scope="session")
def packed_pair(tmp_path_factory: pytest.TempPathFactory) -> TinyPair:
    """A pair that the compiled pass runs, as it does users' models: its processes start without importing torch."""
    return write_pair(tmp_path_factory.mktemp("packed"), head_dim=32, max_position_embeddings=2048)


@pytest.fixture(scope="session")
def sibling_pair(packed_pair: TinyPair, tmp_path_factory: pytest.TempPathFactory) -> TinyPair:
    """The packed target, and a draft model that is the target with some noise: often right, and not always."""
    import torch
    from safetensors.torch import load_file, save_file

    sibling = shutil.copytree(packed_pair.target, tmp_path_factory.mktemp("small") / "sibling")
    weights, noise = load_file(packed_pair.target / "model.safetensors"), torch.Generator().manual_seed(1)
    noisy = {name: w + 0.05 * w.std() * torch.randn(w.shape, generator=noise) for name, w in weights.items()}
    save_file(noisy, sibling / "model.safetensors")
    return TinyPair(packed_pair.target, sibling)


@pytest.fixture(scope="session")
def stranger_pair(packed_pair: TinyPair, tmp_path_factory: pytest.TempPathFactory) -> TinyPair:
    """The packed target, and a draft model that is often right, in another tokenizer."""
    from tests.support.tiny_variants import write_noisy_copy_with_other_tokenizer

    folder = tmp_path_factory.mktemp("small") / "other"
    return TinyPair(packed_pair.target, write_noisy_copy_with_other_tokenizer(folder, packed_pair.target))


def worker_arguments(pair: TinyPair, **options: object) -> list[str]:
    values = {"target": pair.target, "drafter": pair.drafter, "threads": 1, "slots": 4, **options}
    return [text for name, value in values.items() for text in (f"--{name.replace('_', '-')}", str(value))]


@pytest.fixture(scope="session")
def tiny_worker(packed_pair: TinyPair) -> Iterator[LocalWorker]:
    """One worker process, of `packed_pair`, for every test that does not hurt it."""
    from dspark.app.serving.local_worker import LocalWorker

    worker = LocalWorker(worker_arguments(packed_pair), restart=False, log=lambda line: None)
    worker.start()
    worker.wait_ready()
    yield worker
    worker.stop()


@dataclass
class RunningEndpoint:
    """An endpoint served from this process, with its engine at hand."""

    url: str
    spark: object


@pytest.fixture(scope="module")
def tiny_endpoint(packed_pair: TinyPair, tiny_worker: LocalWorker) -> Iterator[RunningEndpoint]:
    """Spark rank and endpoint in this process (so that tests may plant bugs), worker in its own."""
    yield from run_endpoint(packed_pair, tiny_worker.endpoint, packed_pair.speculative())


@pytest.fixture(scope="module", params=["host-runner", "cuda-runner"])
def any_endpoint(request: pytest.FixtureRequest, packed_pair: TinyPair) -> Iterator[RunningEndpoint]:
    """`tiny_endpoint`, and then the same pair on the CUDA runner, on the mock with the reference operators."""
    if request.param == "host-runner":
        yield request.getfixturevalue("tiny_endpoint")
        return
    from tests.lab.fake_cuda import FakeCuda
    from tests.spark.cuda_runner.rigs import cuda_rig

    with FakeCuda():
        engine = cuda_rig(packed_pair.target, packed_pair.drafter).engine
        parts = {"tokenizer": engine.core.tokenizer, "metrics": engine.metrics, "model_name": "target"}
        yield from serve_in_thread(SimpleNamespace(engine=engine, facts={"num_speculative_tokens": 4}, **parts))


def run_endpoint(pair: TinyPair, worker: str | None, speculative: str) -> Iterator[RunningEndpoint]:
    from dspark.startup.settings import ModelOptions
    from tests.support.servers import build_spark

    machine = ModelOptions(str(pair.target), "cpu", "fp32", 1, 4, 256)
    yield from serve_in_thread(build_spark(machine, speculative, worker, 60_000))


def serve_in_thread(spark) -> Iterator[RunningEndpoint]:
    from dspark_spark.engine.async_engine import EngineBridge
    from dspark_spark.http import EndpointServer, EndpointSettings, build_app

    bridge = EngineBridge(spark.engine, spark.model_name, spark.facts)
    listening = threading.Event()
    port: list[int] = []

    def on_listening(bound: int) -> None:
        port.append(bound)
        listening.set()

    app = build_app(bridge, spark.tokenizer, spark.metrics, EndpointSettings())
    server = EndpointServer(app, "127.0.0.1", 0, on_listening=on_listening)
    spark.engine.start()
    if spark.engine.link is not None:
        assert spark.engine.link.wait_up(20), spark.engine.link.last_error
    thread = threading.Thread(target=server.run, daemon=True)
    thread.start()
    assert listening.wait(20)
    yield RunningEndpoint(f"http://127.0.0.1:{port[0]}", spark)
    server.should_exit = True
    thread.join(20)
    spark.engine.stop()
