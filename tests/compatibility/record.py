"""Records what this checkout offers and stores: `python -m tests.compatibility.record [FOLDER]`.

Run it at the commit of a release, and never edit what it wrote. Before that, add what the release has brought.
It writes `tests/compatibility/COMMIT`, and adds the commit to `releases.txt`. A FOLDER gets a trial instead.
It needs llama.cpp from `make optional`, and root for the router's network namespace.
No program writes cluster files and `--config` files: for these it records what the release read from them.
"""

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from contextlib import chdir
from dataclasses import asdict
from pathlib import Path
from unittest.mock import patch

import httpx
import torch
import yaml

import dspark_proto.conformance
from dspark import __all__ as EXPORTED_BY_DSPARK
from dspark.app.cli import app
from dspark.drafters.blocks import drafter_config, phrases
from dspark.drafters.blocks.on_torch.drafter import DrafterCheckpoint
from dspark.random_models.tiny_pair import write_target_with_mtp_head
from dspark.startup import speculative
from dspark.targets.source import open_target
from dspark.training import phrase_fitting
from dspark.training.run import TrainOptions, train
from tests.compatibility import (
    batch_output,
    embedding_server,
    everyday_state,
    generated_keys,
    kubernetes_secret,
    meanings,
    moved_stream,
    real_prefixes,
    router_metrics,
    stored_prefixes,
    stored_state,
    surface,
    trainer_routes,
    user_data,
    weight_digests,
)
from tests.compatibility.record_wire import RELEASES_FILE, ROOT, serving_alone, started
from tests.conftest import TinyPair
from tests.dspark.app.offered import offered
from tests.dspark.app.router.routers import private_network
from tests.lab.command_reference import VARIABLES
from tests.support.drafts import compatibility
from tests.support.processes import wait_until
from tests.tooling.release import checkout

HERE = ROOT / "tests" / "compatibility"
TARGETS = {"target": "4975fc1/target", "small-target": "0.1.0/target"}
APIS = [f"POST /v1/{path}" for path in ("chat/completions", "completions", "responses", "messages")]
ROUTES = [
    *APIS,
    *(f"{route} streamed" for route in APIS),
    *(f"POST /v1/{path} streamed with-progress" for path in ("chat/completions", "completions")),
    "POST /v1/chat/completions for-own-chat",
    "POST /v1/chat/completions streamed for-own-chat",
    *(f"POST /{path}" for path in ("v1/messages/count_tokens", "tokenize", "detokenize")),
    *(f"GET /{path}" for path in ("v1/models", "v1/models/target", "health", "ready", "metrics", "version")),
    *(f"GET /{path}" for path in ("", "docs", "openapi.json", "trace", "tokenizer_info", "props")),
]
HEAD_ROUTES = [route + form for route in (*APIS, "POST /infill") for form in ("", " streamed")]
WORKER_ROUTES = ["GET /health", "GET /ready", "GET /metrics", "GET /version"]
JOINED_ROUTES = ["POST /v1/completions", "GET /health", "GET /ready"]
GATEWAY_ROUTES = [
    *(f"GET /{path}?model=alias" for path in ("props", "tokenizer_info", "ready", "version", "metrics", "trace")),
    *(f"GET /{path}" for path in ("v1/models", "v1/models/alias", "health", "ready", "metrics")),
    "POST /models/unload",
]
"""The routes of a server of several models. The first one loads a model, and the last one unloads it."""
EMBEDDING_ROUTES = [
    "POST /v1/embeddings",
    "POST /v1/embeddings shortened",
    "POST /tokenize",
    *(f"GET /{path}" for path in ("v1/models", "health", "ready", "version", "metrics", "docs", "openapi.json")),
]
RERANK_ROUTES = [*(f"POST {path}" for path in (*meanings.RERANK_PATHS, *meanings.SCORE_PATHS)), "POST /rerank as-tei"]
READING_ROUTES = [*RERANK_ROUTES, "POST /v1/decisions", "POST /v1/systemone"]
"""The routes on which a language model answers with probabilities."""
GATEWAY_CONFIG = "threads: 1\nmodels:\n  target: {served-model-name: [alias], max-context: 128}\n"
MACHINE = "target: target\nthreads: 1\nslots: 4\nmax-context: 128\nlog_format: json\ncheckpoint-line: run-7\n"
ENDPOINT = """\
served-model-name: [mine, default]
fixed-depth: true
request-groups: 2
enable-prefix-caching: no
speculative-config: {method: mtp, num_speculative_tokens: 2}
override-generation-config: {temperature: 0.5}
prefix-cache-gib: 0.5
reasoning-parser: none
allowed-origins: [http://localhost:3000]
reasoning-budget: 256
default-chat-template-kwargs: {enable_thinking: false}
chat-template-file: template.jinja
prefix-cache-dir: prefixes
prefix-cache-dir-gib: 2
join-listen: 127.0.0.1:7790
lenders: 1
rpc: 127.0.0.1:50052
mmproj: mmproj.gguf
image-max-tokens: 256
max-num-batched-tokens: 128
mmproj-offload: no
image-min-tokens: 64
spec-method: mtp
shutdown-timeout: 300
public-metrics: yes
vllm-metrics: yes
temp: 0.6
top-p: 0.9
top-k: 20
min-p: 0.05
repeat-penalty: 1.1
presence-penalty: 0.5
frequency-penalty: 0.25
max-tokens: 512
pipeline-parallel-size: 2
progress-deadline-s: 300
no-api-key: yes
private-network: yes
allow-zero-weights: yes
gpu-memory-utilization: 0.8
logprobs-mode: processed_logprobs
weights-dir: checkpoints
weights-key-file: trainer.key
"""
SERVE_ONLY = """\
draft-shortlist: 64
data-parallel-size: 2
all-models: yes
models-dir: models
models-max: 2
sleep-idle-seconds: 900
pooling: mean
auto-truncate: yes
models:
  org/Tiny:Q4_K_M: {quantization: int8, served-model-name: [assistant], temp: 0.2}
  coder: {target: coder.gguf, drafter: coder-small.gguf, max-context: 32768}
"""
LLAMA_CPP = """\
engine: llama.cpp
n-gpu-layers: 20
tensor-split: 3,1
n-cpu-moe: 2
cache-type-k: q8_0
cache-type-v: q8_0
flash-attn: on
"""
DRAFT_MODEL = "n-gpu-layers-draft: auto\ncpu-moe-draft: yes\ncache-type-k-draft: q4_0\ncache-type-v-draft: f32\n"
DRAFTING = "copy: off\nremember-answers: yes\nanswers-folder: answers\nkv-cache-tokens: 512\n"
OTHER_MACHINES = "invite: yes\ncompute: stages\nworkers: 0\nworker: [tcp://127.0.0.1:7777]\n"
GUEST = "threads: 1\ncache-gib: 5\nmemory-gib: 6\nlend: yes\nlend-cache-gib: 9\nsecret-file: link.secret\n"
CONFIGS = {
    "serve": MACHINE + ENDPOINT + LLAMA_CPP + DRAFT_MODEL + DRAFTING + OTHER_MACHINES + SERVE_ONLY,
    "join": LLAMA_CPP + GUEST,
    "spark": MACHINE + ENDPOINT + "worker: [tcp://127.0.0.1:7777, tcp://127.0.0.1:7778]\nsecret-file: link.secret\n",
    "worker": MACHINE
    + DRAFTING
    + "drafter: mtp:head\nlisten: tcp://127.0.0.1:7777\nengine: packed\ndraft-shortlist: 0\ndraft-reach: 1024\n"
    + "api-key-file: api.keys\npublic-metrics: yes\n",
    "train": "target: target\noutput: run\ntokens: 2500\nblocks: 1000\nlayers: 1\ntaps: '0'\nblock: 3\nrank: 32\n"
    "draft-vocab: 64\nlearning-rate: 2e-3\nrows: 8\nseed: 5\nthreads: 1\ncompact: true\nphrases: yes\n",
}
CLUSTER = {
    "target": "target",
    "drafter": "run/checkpoint",
    "threads": 1,
    "max_context": 128,
    "deadlines": {"health_s": 120, "step_s": 120},
    "restart": {"attempts": 2, "within_s": 60},
    "router": {"port": 8000, "metrics_port": router_metrics.PORT},
    "groups": {"main": {"port": 0, "fixed_depth": True, "draft_deadline_ms": 60_000}},
    "workers": {"pool": {"http_port": 18473}},
}
CLUSTER_WITH_HEAD = {
    "target": "model.gguf",
    "drafter": "mtp",
    "groups": {
        "main": {"engine": "llama.cpp", "n_gpu_layers": "all", "cpu_moe": True, "cache_type_k": "q8_0", "port": 8000},
        "second": {"engine": "packed", "prefix_cache_gib": 2, "port": 8001},
    },
    "workers": {"pool": {"draft_shortlist": 1024}},
}
CLUSTER_WITH_LENDERS = {
    "target": "model.gguf",
    "secrets": {"secret_file": "link.secret"},
    "lend_cache_gib": 9,
    "groups": {"main": {"lenders": 2, "master_port": 4000, "prefix_cache_dir": "prefixes", "reasoning_budget": 256}},
    "workers": {"pool": {"draft_reach": 1024, "remember_answers": True, "kv_cache_tokens": 4096}},
}
CLUSTER_WITH_ROUTER = {
    "target": "model.gguf",
    "router": {"port": 9000, "host": "127.0.0.1", "node": "local", "groups": ["main"]},
    "groups": {"main": {"replicas": 2, "vllm_metrics": True, "top_p": 0.9}, "apart": {"port": 8001}},
}
CLUSTER_WITH_ROUTERS_AND_STAGES = {
    "backend": "ssh",
    "target": "model.gguf",
    "router": {
        "nodes": ["a", "b"],
        "replicas": 2,
        "tls_certificate": "certificate.pem",
        "tls_key": "key.pem",
        "metrics_port": 9100,
        "access_log": True,
        "move_streams": False,
    },
    "groups": {"main": {"ranks": ["a", "b"], "pipeline_parallel_size": 2, "progress_deadline_s": 300}},
}
CLUSTER_WITH_CANARY = {
    "target": "model.gguf",
    "private_network": True,
    "no_api_key": True,
    "groups": {"main": {"port": 8000}},
    "workers": {"pool": {"replicas": 2}, "canary": {"drafter": "retrained"}},
}
CLUSTER_WITH_MODELS = {
    "target": "model.gguf",
    "public_metrics": True,
    "secrets": {"api_key_file": "api.keys", "weights_key_file": "trainer.key"},
    "router": {"port": 8000},
    "groups": {
        "chat": {"replicas": 2, "weights_dir": "checkpoints", "checkpoint_line": "run-7"},
        "on-gpu": {"target": "large", "device": "cuda", "engine": "cuda", "gpu_memory_utilization": 0.8},
        "embed": {"target": "embedder", "served_model_name": "vectors"},
    },
    "workers": {"pool": {"checkpoint_line": "run-7", "api_key_file": "workers.keys"}},
}
PYTHON_API = [f"dspark.{name}" for name in EXPORTED_BY_DSPARK if name != "__version__"]
SMALL_RUN = surface.TRAINING | {"tokens": 100, "rows": 2}
"""Fewer tokens than the command takes, since each stores the target's 128 likeliest."""


def dspark(*words):
    return subprocess.check_output([sys.executable, "-m", "dspark.cli", *words], text=True)


def write_head():
    """A target that thinks and fills in the middle, with a recurrent state and an MTP head."""
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 2, "full_attention_interval": 2}
    heads = {"num_attention_heads": 2, "num_key_value_heads": 1, "linear_num_key_heads": 1, "linear_num_value_heads": 2}
    tokenizer = write_target_with_mtp_head(Path("head"), **sizes, **heads) / "tokenizer.json"
    marks = iter(("prefix", "suffix", "middle"))
    tokenizer.write_text(re.sub(r"extra\d", lambda _: f"fim_{next(marks)}", tokenizer.read_text(), count=3))
    Path("head-facts.json").write_text(dspark("conformance", "facts", "--target", "head", "--drafter", "mtp:head"))


def write_files():
    Path("config").mkdir()
    for command, text in CONFIGS.items():
        Path(f"config/{command}.yaml").write_text(text)
    Path("config/gateway.yaml").write_text(GATEWAY_CONFIG)
    # That folder holds manifests, and no cluster files.
    shutil.copytree(ROOT / "deploy" / "examples", "clusters", ignore=shutil.ignore_patterns("kubernetes"))
    Path("clusters/with-router.yaml").write_text(yaml.safe_dump(CLUSTER_WITH_ROUTER))
    Path("clusters/with-routers-and-stages.yaml").write_text(yaml.safe_dump(CLUSTER_WITH_ROUTERS_AND_STAGES))
    Path("clusters/with-canary.yaml").write_text(yaml.safe_dump(CLUSTER_WITH_CANARY))
    Path("clusters/with-models.yaml").write_text(yaml.safe_dump(CLUSTER_WITH_MODELS))
    Path("clusters/with-head.yaml").write_text(yaml.safe_dump(CLUSTER_WITH_HEAD))
    Path("clusters/with-lenders.yaml").write_text(yaml.safe_dump(CLUSTER_WITH_LENDERS))
    shutil.make_archive("vectors", "zip", ROOT / "proto" / "vectors")
    Path("tiny.yaml").write_text(yaml.safe_dump(CLUSTER))
    shutil.copy(ROOT / "docs" / "reference" / "drafting-client.md", "drafting-client.txt")
    kubernetes_secret.record()
    write_runs()
    dspark("export", "run/checkpoint", "drafter.gguf", "--target", "target")
    dspark("outline", "target", "outline", "--digest-whole-files")
    Path("facts.json").write_text(dspark("conformance", "facts", "--target", "target", "--drafter", "run/checkpoint"))


def write_runs():
    """A corpus this small has too few held-out answers for phrases, so each counts 20 times. It is not kept."""
    fit, options = phrase_fitting.fit, meanings.options("train", "config/train.yaml")
    torch.set_num_threads(options.pop("threads"))
    with (
        patch.object(phrase_fitting, "fit", lambda text, held_out, *rest: fit(text, held_out * 20, *rest)),
        patch.object(phrase_fitting.FittedPhrases, "gains", True),
    ):
        train(TrainOptions(**options | {"output": Path("run")}))
    for large in ("run/corpus", "run/training"):
        shutil.rmtree(large)
    train(TrainOptions(output=Path("small-run"), target="small-target", **SMALL_RUN))
    for run in ("run", "small-run"):
        Path(run, "report.html").unlink()  # large, and nothing reads it


def shipped_drafters():
    """How HELLO names each of them, with either kind of digest."""
    for drafter in speculative.SHIPPED.values():
        for whole_files in (False, True):
            source = open_target("target", whole_files)
            said = compatibility(source, source.tokenizer(), drafter, drafter_config.read(drafter))
            yield [drafter.name, whole_files, said.draft_identity, said.token_map_hash.hex()]


def shown_imports():
    """What the examples of the manual import of ours."""
    text = "\n".join(page.read_text("utf-8") for page in (ROOT / "README.md", *(ROOT / "docs").rglob("*.md")))
    found = re.findall(r"^from (dspark\S*) import (.*)", text, re.M)
    return sorted({f"{module}:{name}" for module, names in found for name in names.split(", ")})


def answered(address, routes, *, has_remote_worker=False, headers=None):
    with httpx.Client(base_url=address, headers=headers, timeout=120, trust_env=False) as client:
        answers = {route: meanings.answer(client, route) for route in routes}
        if has_remote_worker:
            # The round trip has no series until the engine has been idle for long enough to measure it.
            wait_until(lambda: "dspark:pool_round_trip_seconds{" in client.get("/metrics").text)
        return {"routes": answers, "metrics": meanings.metrics(client.get("/metrics").text)}


@private_network()
def launched():
    """What the roles of a cluster answer. It leaves the launcher's folder as it is while the cluster runs."""
    found = {}
    os.environ["XDG_STATE_HOME"] = str(Path("live").absolute())
    dspark("launch", "tiny.yaml", "--detach")
    try:
        url = json.loads(dspark("status", "--json"))["replicas"]["main"]["address"]
        worker = f"http://127.0.0.1:{CLUSTER['workers']['pool']['http_port']}"
        for role, address, routes in (("spark", url, ROUTES), ("worker", worker, WORKER_ROUTES)):
            found[role] = answered(address, routes, has_remote_worker=role == "spark")
        found["router"] = router_metrics.describe()
        shutil.copytree("live", "state", ignore=shutil.ignore_patterns("*.sock", "router-*", ".*.new"))
        found["launcher"] = meanings.launcher_view(Path("state").absolute())
    finally:
        dspark("stop")
    shutil.rmtree("live")
    return found


def write_stored_state():
    """Archive pairings, remembered answers and prefix files, and return what this release reads from them."""
    folder = Path("stored").absolute()
    folder.mkdir()
    pair = TinyPair(Path("target").absolute(), Path("run/checkpoint").absolute())
    with stored_state.joined_server(folder, pair, invite=True) as url:
        joined = answered(url, JOINED_ROUTES, has_remote_worker=True)
    stored_state.remember_an_answer(folder, pair)
    stored_prefixes.cached(folder / "prefixes")
    found = {
        "joined": joined,
        "downloaded_tasks": stored_state.downloaded_tasks(folder),
        "pairings": stored_state.read_pairings(folder),
        "answers": stored_state.read_answers(folder, pair),
        "cached_tokens": stored_prefixes.cached(folder / "prefixes"),
    }
    shutil.rmtree(folder / "assets")  # the guest's copy of the weights
    shutil.make_archive("stored", "zip", folder)
    shutil.rmtree(folder)
    return found


def write_offered():
    exports = surface.exports() + [f"dspark_proto.conformance.{name}" for name in dspark_proto.conformance.__all__]
    exports += PYTHON_API
    checkpoint = Path("run/checkpoint")
    read_phrases = asdict(phrases.read(checkpoint, open_target("target").config.vocab_size))
    head_options = ("--port", "0", "--threads", "1", "--fixed-depth", "--vllm-metrics")
    with started(ROOT, "serve", Path("head").absolute(), *head_options) as url:
        with_head = answered(url, HEAD_ROUTES)
    with user_data.serve_several_models(Path.cwd()) as url:
        gateway = answered(url, GATEWAY_ROUTES)
    with embedding_server.running(copy_state_to=embedding_server.STATE_FOLDER) as url:
        embeddings = answered(url, EMBEDDING_ROUTES)
    with embedding_server.running_cross_encoder() as url:
        cross_encoder = answered(url, [*RERANK_ROUTES, "GET /v1/models"])
    with serving_alone(Path("target").absolute()) as url:
        reading = answered(url, READING_ROUTES)
        batch_output.record(url)
    with trainer_routes.running(Path("target").absolute()) as url:
        trainer = answered(url, trainer_routes.ROUTES, headers=trainer_routes.HEADERS)
    found = {
        "variables": sorted(name for name in VARIABLES if name.startswith(("DSPARK_", "VLLM_"))),
        "options": list(offered(app)),
        "exports": exports,
        "interfaces": {name: " ".join(sorted(meanings.interface(name))) for name in exports},
        "imports": shown_imports(),
        "request_fields": meanings.request_fields(),
        "speculative_keys": meanings.keys_of(speculative.SpeculativeConfig),
        "hello": surface.hello_fields("target", checkpoint),
        "shipped_drafters": list(shipped_drafters()),
        "configs": {command: meanings.options(command, f"config/{command}.yaml") for command in CONFIGS},
        "clusters": {str(path): meanings.cluster(path) for path in (Path("tiny.yaml"), *Path("clusters").iterdir())},
        "weights": {name: meanings.weighted_sum(one) for name, one in DrafterCheckpoint(checkpoint).tensors.items()},
        "phrases": {name: meanings.weighted_sum(one) for name, one in read_phrases.items()},
        "small_run": SMALL_RUN,
        "head": with_head,
        "gateway": gateway,
        "embeddings": embeddings,
        "cross_encoder": cross_encoder,
        "reading": reading,
        "trainer": trainer,
        "checkpoint_line": stored_state.describe_checkpoint_line("target"),
        "status_token": stored_state.derive_status_token(),
        "generated_keys": generated_keys.record(),
        "weights_digest": weight_digests.record(Path("target/model.safetensors")),
        "moved_stream": moved_stream.begin(Path("target").absolute()),
        "stage_download": stored_state.describe_stage_download("head"),
        **user_data.record(),
        "background_log": everyday_state.record(Path("target").absolute()),
        **write_stored_state(),
        **launched(),
    }
    Path("offered.json").write_text(json.dumps(found, indent=1) + "\n")


def comparable_content(file):
    """Return a file's content, but for a training state without its timings, which differ in every run."""
    content = file.read_bytes()
    if file.name != "state.safetensors":
        return content
    header_end = 8 + int.from_bytes(content[:8], "little")
    header = re.sub(rb'(seconds|core_hours)\\": [\d.e-]+', rb"\1", content[8:header_end])
    return json.loads(header), content[header_end:]


def link_to_earlier_files():
    """Weights that an earlier release wrote alike are not stored again."""
    for name, earlier in TARGETS.items():
        shutil.rmtree(name)
        Path(name).symlink_to(f"../{earlier}")
    for file in (*Path("outline").iterdir(), *Path("head").iterdir(), *Path().glob("*run/*/*.safetensors*")):
        stored = [one for one in HERE.glob(f"*/{file}") if not one.is_symlink()]
        alike = [one for one in stored if comparable_content(one) == comparable_content(file)]
        if alike:
            file.unlink()
            file.symlink_to("../" * len(file.parts) + str(alike[0].relative_to(HERE)))


def record(output):
    """Record in a temporary folder and copy it to `output`, so that stored paths name nobody's checkout."""
    os.environ["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"  # or logs show that folder
    with tempfile.TemporaryDirectory() as folder, chdir(folder), tempfile.TemporaryDirectory() as home:
        os.environ.update(XDG_STATE_HOME=home, DSPARK_DERIVED_CACHE=home)  # the user's own servers stay apart
        for name, earlier in TARGETS.items():
            shutil.copytree(HERE / earlier, name)
        write_head()
        write_files()
        write_offered()
        real_prefixes.record(Path.cwd())
        link_to_earlier_files()
        shutil.copytree(".", output, symlinks=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", nargs="?", type=Path, metavar="FOLDER")
    trial_folder = parser.parse_args().folder
    commit = checkout.read_commit(ROOT)
    if checkout.list_uncommitted_paths(ROOT) and not trial_folder:
        parser.error("the checkout has changes: commit them, or give a FOLDER for a trial")
    output = trial_folder or HERE / commit
    if output.exists():
        parser.error(f"{output} exists already, and a recording is never replaced")
    record(output.absolute())
    if not trial_folder:
        RELEASES_FILE.write_text(f"{RELEASES_FILE.read_text()}{commit}\n")
    print(f"recorded {output}")


if __name__ == "__main__":
    main()
