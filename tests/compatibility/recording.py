"""The steps that the recorders of all releases since 4975fc1 share. They run in the code of their release:

    mkdir OLD; git archive COMMIT | tar x -C OLD; cd OLD    # and build its kernels
    PYTHONPATH=$PWD:$PWD/proto:$PWD/spark:$PWD/workers python /path/to/record_COMMIT.py OUTPUT

No program writes cluster files and `--config` files: for these it records what that version read from them.
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
from contextlib import chdir, contextmanager
from pathlib import Path

import httpx
import meanings
import yaml

import dspark_proto.conformance
from dspark.app.cli import app
from tests.app.offered import offered
from tests.compatibility import surface

ROUTES = [
    *(f"POST /{path}" for path in ("v1/chat/completions", "v1/completions", "v1/responses", "tokenize", "detokenize")),
    *(f"GET /{path}" for path in ("v1/models", "v1/models/target", "health", "ready", "metrics", "version")),
    *(f"GET /{path}" for path in ("", "docs", "openapi.json", "trace")),
]
WORKER_ROUTES = ["GET /health", "GET /ready", "GET /metrics", "GET /version"]
MACHINE = "target: target\nthreads: 1\nslots: 4\nmax-context: 128\nlog_format: json\n"
ENDPOINT = """\
served-model-name: [mine, default]
fixed-depth: true
request-groups: 2
enable-prefix-caching: no
speculative-config: {method: dspark, model: run/checkpoint, num_speculative_tokens: 2}
override-generation-config: {temperature: 0.5}
tp: 2
"""
CONFIGS = {
    "serve": MACHINE + ENDPOINT + "copy: off\nquantization: int8\n",
    "spark": MACHINE + ENDPOINT + "worker: [tcp://127.0.0.1:7777, tcp://127.0.0.1:7778]\nsecret-file: link.secret\n",
    "worker": MACHINE + "drafter: run/checkpoint\nlisten: tcp://127.0.0.1:7777\nhttp-port: 9000\nallow-v1: yes\n",
    "train": "target: target\noutput: run\ntokens: 1000\nblocks: 1000\nlayers: 1\ntaps: '0'\nblock: 3\nrank: 32\n"
    "draft-vocab: 64\nlearning-rate: 2e-3\nrows: 8\nseed: 5\nthreads: 1\ncompact: true\n",
}
CLUSTER = {
    "target": "target",
    "drafter": "run/checkpoint",
    "threads": 1,
    "max_context": 128,
    "deadlines": {"health_s": 120, "step_s": 120},
    "restart": {"attempts": 2, "within_s": 60},
    "groups": {"main": {"port": 0, "fixed_depth": True, "draft_deadline_ms": 60_000}},
    "workers": {"pool": {"http_port": 18473}},
}


def dspark(*words):
    return subprocess.check_output([sys.executable, "-m", "dspark.cli", *words], text=True)


@contextmanager
def recording():
    """Gives the release's sources, and works in a temporary folder, so that stored paths name nobody's checkout."""
    output, release = Path(sys.argv[1]).absolute(), Path.cwd()
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        yield release
        shutil.copytree(".", output, symlinks=True)


def write_files(release, configs):
    """All that is made from the folder `target`."""
    Path("config").mkdir()
    for command, text in configs.items():
        Path(f"config/{command}.yaml").write_text(text)
    shutil.copytree(release / "deploy" / "examples", "clusters")
    Path("tiny.yaml").write_text(yaml.safe_dump(CLUSTER))
    guide = (release / "docs" / "guides" / "drafting-client.md").read_text("utf-8")
    Path("drafting-client.txt").write_text(guide, "utf-8")
    dspark("train", "--config", "config/train.yaml")
    Path("run/report.html").unlink()  # large, and nothing reads it
    dspark("outline", "target", "outline", "--digest-whole-files")
    Path("facts.json").write_text(dspark("conformance", "facts", "--target", "target", "--drafter", "run/checkpoint"))


def launched(more_routes):
    """What the roles of a cluster answer. It leaves the launcher's folder as it is while the cluster runs."""
    found, of_spark = {}, [*ROUTES, *more_routes]
    os.environ["XDG_STATE_HOME"] = str(Path("live").absolute())
    dspark("launch", "tiny.yaml", "--detach")
    try:
        url = json.loads(dspark("status", "--json"))["replicas"]["main"]["address"]
        worker = f"http://127.0.0.1:{CLUSTER['workers']['pool']['http_port']}"
        for role, address, routes in (("spark", url, of_spark), ("worker", worker, WORKER_ROUTES)):
            with httpx.Client(base_url=address, timeout=60, trust_env=False) as client:
                answers = {route: meanings.answer(client, route) for route in routes}
                found[role] = {"routes": answers, "metrics": meanings.metrics(client.get("/metrics").text)}
        shutil.copytree("live", "state")
        found["launcher"] = meanings.launcher_view(Path("live").absolute())
        Path("state/dspark/tiny/run.json").write_text(Path("live/dspark/tiny/run.json").read_text())
    finally:
        dspark("stop")
    shutil.rmtree("live")
    return found


def write_offered(checkpoint, more_routes=(), more_requests=(), **more):
    """checkpoint: the release's class that reads one."""
    conformance = [f"dspark_proto.conformance.{name}" for name in dspark_proto.conformance.__all__]
    tensors = checkpoint(Path("run/checkpoint")).tensors
    found = {
        "options": list(offered(app)),
        "exports": surface.exports() + conformance,
        "request_fields": meanings.request_fields(*more_requests),
        "hello": surface.hello_fields("target", Path("run/checkpoint")),
        "configs": {command: meanings.options(command, f"config/{command}.yaml") for command in CONFIGS},
        "clusters": {str(path): meanings.cluster(path) for path in (Path("tiny.yaml"), *Path("clusters").iterdir())},
        "weights": {name: meanings.weighted_sum(tensor) for name, tensor in tensors.items()},
        **launched(more_routes),
        **more,
    }
    Path("offered.json").write_text(json.dumps(found, indent=1) + "\n")
