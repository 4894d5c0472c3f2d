"""What becomes of each printed command: a check that runs it, or the reason why none does.

A command goes to the first pattern that matches its beginning, and `NOT_RUN` comes first. A check gets a `Terminal`
and the command.
"""

import json
import re
from functools import cache

import httpx
import pytest

from tests.e2e.manual.blocks import printed
from tests.e2e.manual.terminal import end, value_of
from tests.support.image_files import plain_file
from tests.support.processes import ROOT
from tests.support.tiny_gguf import write_gguf
from tests.support.tiny_vision import write_mmproj

NOT_RUN = {
    r".*--device cuda": "it needs a GPU",
    r"dspark spark --nnodes 2|dspark launch deploy/examples/(two-sparks|deepseek)": "it needs a second host",
    r"vllm |\S*vllm-cpu-rig|DSPARK_VLLM_RIG=": "it needs vLLM, a download of 1.3 GB",
    r"dspark check .*--replay": "it needs a recording; tests/plugin/test_replay.py makes one and runs it",
    r"dspark plan --target deepseek-ai/": "it needs a download",
    r"st run |python tests/proto/atheris_frames": "it needs a program that the tests do not install",
    r"(CMAKE_ARGS=.* )?pip install|make setup|deploy/setup.sh": "it installs into the environment of the running tests",
    r"uv tool install": "it needs uv and a registry; tests/platforms/installation/test_tool_installation.py runs it",
    r"dspark install": "it needs a registry; tests/platforms/installation/test_tool_installation.py runs it",
    r"docker build": "it needs Docker and a registry of images",
    r"make docs": "it installs Sphinx; `make ci` runs it before the tests",
    r"dspark (serve|join) .*--lend": "it needs a second host; tests/e2e/test_lending.py offloads layers in namespaces",
    r"cp tests/|mv requirements|python -m (tests.lab.standard|dspark_proto.conformance.case_list)": "it rewrites files",
    r"make (ci|installed)|\.venv/bin/pytest": "it runs the tests, of which this is one",
    r"dspark serve .*\"bigram\"": "the reader writes this kind; tests/dspark/drafters/test_new_kind.py serves with it",
    r"dspark (serve --invite|join [0-9]|pairings|status$)": "tests/e2e/test_two_machines.py runs it in namespaces",
    r"dspark serve MODEL --invite": "tests/e2e/test_paired_rank.py runs it in namespaces",
    r"dspark serve --data-parallel-size": "tests/dspark/app/data_parallel/test_replicas.py runs it in a namespace",
    r"dspark (serve -d|logs --tail|stop$)": "they depend on each other; tests/e2e/test_everyday.py runs them in order",
    r"dspark serve --all-models": "it needs downloaded models; multi_model/test_loading_by_name.py runs it",
    r"export ENABLE_OLLAMA_API": "tests/e2e/clients/test_open_webui.py runs Open WebUI with these values",
    r"dspark restart router": "it needs a running cluster; tests/dspark/app/launcher/test_service.py restarts a router",
    r"curl \S+/v1/embeddings": "it needs an embedding model; tests/e2e/embeddings/test_servers.py asks a tiny one",
    r"mkdir -p checkpoints|dspark serve \S+ --weights-dir": "a trainer's key and server; tests/spark/trainer/ has them",
    r"curl \S+/collective_rpc": "it needs checkpoints; tests/spark/trainer/ runs it",
    r"python examples/policy_gradient.py": "it takes minutes; tests/spark/trainer/test_example.py has a short run",
    r"lm_eval ": "it needs a program that the tests do not install, and a data set",
    r"dspark stop coder": "it needs a server of several models; tests/dspark/app/multi_model/test_gateway.py runs it",
    r"dspark (pull|rm) ": "it changes the cache of models; tests/dspark/hub/test_storage.py runs it with a mock hub",
    r"dspark prove": "it takes minutes; tests/lab/proof/test_prove.py runs its tiers",
    r"dspark chaos --judge": "it needs the record of a run of hours",
    r"dspark chaos": "it takes minutes to hours; tests/lab/chaos/test_run.py has a short run",
    r"python -m tests\.dspark\.soak": "it takes hours; `make soak-stages` runs it",
    r"dspark bench plan": "it takes minutes; tests/dspark/app/launcher/test_plan.py has a short run",
    r"dspark bench report": "it takes minutes; tests/dspark/bench/test_machine_report.py has a short run",
    r"dspark bench ranks": "it takes minutes; tests/benchmarks/test_ranks.py has a short run",
    r"python -m tests.lab.model_check": "it takes minutes; tests/lab/test_model_check.py runs its checks",
    r"python -m tests.lab.damaged_files.campaign": "it takes minutes; test_readers.py there has a short run",
    r"\.venv/bin/python -m tests\.lab\.input_fuzzing\.": "it takes minutes; test_short_runs.py there has short runs",
    r"dspark conformance run --listen": "it waits for the reader's own verifier",
}
"""The commands that are not run, each with its reason. Their shell syntax and dspark options are still parsed."""

TINY = "--target tiny/target"
SMALL = "--threads 1 --max-context 128"
DRAFTING = """--speculative-config '{"model":"tiny/drafter"}'"""
URL = "--url http://127.0.0.1:8000"
INSTALLED = "-C checkout VENV=$HOME/.venv -o $HOME/.venv/.ready -o $HOME/.venv/.servable"
"""The arguments that tell make to use this environment as it is, and to install nothing."""
FACTS = "dspark conformance facts --target embedded --draft-identity my-draft@1 --taps 2,14,26 > facts.json"
PEER = "python proto/examples/plain_peer.py --listen tcp://127.0.0.1:7777 --facts facts.json"


def says(expected, options="", status=0):
    def check(terminal, command):
        output = terminal.run(command, options, status)
        assert re.search(expected, output), output

    return check


def writes(*files, options=""):
    def check(terminal, command):
        terminal.run(command, options)
        assert [file for file in files if not any(p.stat().st_size for p in terminal.folder.glob(file))] == []

    return check


def after(prepare, check):
    def both(terminal, command):
        prepare(terminal)
        check(terminal, command)

    return both


def a_trained_drafter(terminal):
    terminal.copy("tiny/drafter", "runs/my-drafter/checkpoint")


def a_batch(terminal):
    guide = (ROOT / "docs" / "guides" / "python.md").read_text("utf-8")
    terminal.write("batch.jsonl", re.search(r"```json\n(.*?)```", guide, re.S)[1])


def a_request_log(terminal):
    requests = ({"model": "m", "messages": [{"role": "user", "content": f"Say {number}."}]} for number in range(12))
    terminal.write("requests.jsonl", "\n".join(map(json.dumps, requests)))


def keys_and_secret(terminal):
    terminal.write("link.secret", "a secret of sixteen bytes or more")
    terminal.run("dspark keys worker.key; dspark keys spark.key")


def a_worker(terminal, options=""):
    worker = terminal.start(
        f"dspark worker --listen tcp://127.0.0.1:7777 {options}", f"{TINY} --drafter tiny/drafter {SMALL}"
    )
    worker.wait_for("(worker ready)")
    return worker


def a_server(terminal):
    server = terminal.start(
        "dspark serve --fixed-depth --draft-deadline-ms 60000", f"{TINY} {DRAFTING} {SMALL} --port 8000"
    )
    server.wait_for("^(ready): ")


def the_example_peer(terminal):
    terminal.run(FACTS)
    terminal.start(PEER).wait_for("(tcp://)")


def engine_of(server):
    url = server.wait_for(r"^ready: (\S+)")
    return httpx.get(f"{url}/ready", timeout=120, trust_env=False).json()["engine"]


def names_a_drafter(command):
    return re.search(r'--drafter|"model"|"suffix"|"ngram"', command)


def serves(terminal, command):
    """Check that the server starts with the printed method, depth and number of workers."""
    a_trained_drafter(terminal)
    drafter = "" if names_a_drafter(command) else "--drafter tiny/drafter"
    target = "" if re.search(r"dspark serve \w", command) else TINY
    engine = engine_of(terminal.start(command, f"{target} {SMALL} --port 0 {drafter}".strip()))
    config = json.loads(value_of(command, "--speculative-config", "{}"))
    workers = 0 if config.get("method") in ("suffix", "ngram") else int(value_of(command, "--workers", 1))
    assert (engine["worker"], len(engine.get("workers", ()))) == ("up" if workers else "none", workers)
    assert (
        engine["num_speculative_tokens"] == config.get("num_speculative_tokens", engine["num_speculative_tokens"]) > 0
    )


def make_serves(terminal, command):
    assert engine_of(terminal.start(f"{command} {INSTALLED}", "PORT=0 TARGET=embedded"))["worker"] == "up"


def a_gguf_for_llama_cpp(terminal):
    """Write a GGUF that dspark's own engines refuse, and that needs no separate drafter."""
    write_gguf(terminal.folder / "tiny.gguf")
    terminal.switch_on_llama_cpp()


def accepts_drafts_on_llama_cpp(server):
    url = server.wait_for(r"^ready: (\S+)")
    assert httpx.get(f"{url}/version", timeout=120, trust_env=False).json()["engine"]["engine"] == "llama.cpp"
    body = {"model": "tiny", "prompt": "abcabc", "temperature": 0, "max_tokens": 200, "ignore_eos": True}
    answer = httpx.post(f"{url}/v1/completions", json=body, timeout=120, trust_env=False).json()
    assert answer["speculation"]["accepted"] > 0


def make_serves_a_gguf(terminal, command):
    a_gguf_for_llama_cpp(terminal)
    accepts_drafts_on_llama_cpp(terminal.start(f"{command} {INSTALLED}", "PORT=0 TARGET=$HOME/tiny.gguf"))


def serves_a_gguf(terminal, command):
    a_gguf_for_llama_cpp(terminal)
    accepts_drafts_on_llama_cpp(terminal.start(command, "--threads 1 --port 0"))


def a_gguf_with_an_encoder(terminal):
    write_gguf(terminal.folder / "model.gguf")
    write_mmproj(terminal.folder / "mmproj-model.gguf", "qwen3vl_merger")
    (terminal.folder / "photo.jpg").write_bytes(plain_file(file_format="JPEG"))
    terminal.switch_on_llama_cpp()


def listens(terminal, command):
    if "--curve" in command or "--secret" in command:
        keys_and_secret(terminal)
    address = "" if "--listen" in command else " --listen tcp://127.0.0.1:7777"
    worker = terminal.start(command, f"{TINY} --drafter tiny/drafter {SMALL}{address}")
    assert worker.wait_for("worker ready (.*)") == terminal.here("tcp://127.0.0.1:7777")
    assert end(worker.process) == 0


def joins(terminal, command):
    curve = "--curve-secret-key worker.key --curve-clients spark.key.pub" if "--curve" in command else ""
    if curve:
        keys_and_secret(terminal)
    if "facts.json" in command:
        the_example_peer(terminal)
    else:
        a_worker(terminal, curve)
    terminal.write("workers.txt", "tcp://127.0.0.1:7777\n")
    drafter = "" if names_a_drafter(command) else f" {DRAFTING}"
    verifier = terminal.start(command, f"{TINY} {SMALL} --port 8000{drafter}")
    assert verifier.wait_for(r"worker (tcp:\S+) joined") == terminal.here("tcp://127.0.0.1:7777")
    assert verifier.wait_for(r"^ready: (\S+)") == terminal.here("http://127.0.0.1:8000")


def chats(terminal, command):
    a_server(terminal)
    has_question = '"' in command
    output = terminal.run(command, f"{URL} --max-tokens 12" + ("" if has_question else " --prompt hello"))
    assert "draft tokens accepted" in output
    assert ("The text is the same." in " ".join(output.split())) == ("--compare" in command)


def summarises(terminal, command):
    a_server(terminal)
    terminal.write("notes.txt", "Some notes.")
    terminal.run(command, "--max-tokens 12")
    summary = (terminal.folder / "summary.txt").read_text("utf-8")
    assert summary.strip()
    assert "tokens" not in summary


def installs_completion(terminal, command):
    terminal.run(f"bash -ec '{command}; exit'")  # without a second command, bash would replace itself
    assert "dspark" in (terminal.folder / ".bashrc").read_text("utf-8")


def answers_curl(terminal, command):
    a_server(terminal)
    answer = json.loads(terminal.run(f"{command} 2>/dev/null"))
    assert answer["choices"][0]["message"]["role"] == "assistant"
    assert answer["usage"]["completion_tokens"] > 0


def counts_style_findings(terminal, command):
    assert "fragment" in terminal.run(f"cd checkout; {command}")


def a_guarded_worker(terminal):
    terminal.write("link.secret", "a secret of sixteen bytes or more")
    a_worker(terminal, "--secret-file link.secret")


def soaks(terminal, command):
    """Run a very short soak, which must fail because it sees too few drafts."""
    a_worker(terminal, "--http-port 7778")
    a_server(terminal)
    assert "too few drafts" in terminal.run(command, f"{URL} --hours 0.0001 --max-tokens 4", status=1)


def a_cluster_file(terminal):
    """Write a cluster file for this host alone, in place of the guide's three."""
    models = {"target": "tiny/target", "drafter": "tiny/drafter", "threads": 1, "max_context": 128}
    roles = {"groups": {"main": {"port": 0}}, "workers": {"pool": {}}}
    terminal.write("cluster.yaml", json.dumps(models | roles | {"deadlines": {"health_s": 120, "step_s": 120}}))


def launches(terminal, command):
    a_cluster_file(terminal)
    terminal.start(command).wait_for("(ready): ")


def a_changed_cluster(terminal):
    launches(terminal, "dspark launch cluster.yaml")
    fields = json.loads((terminal.folder / "cluster.yaml").read_text())
    fields["workers"]["spare"] = {}
    terminal.write("cluster.yaml", json.dumps(fields))


def restarts(terminal, command):
    launches(terminal, "dspark launch cluster.yaml")
    role = command.split()[-1]
    assert f"replacing {role}" in terminal.run(command)


def trains(terminal, command):
    a_request_log(terminal)
    initial = " --initial tiny/drafter" if "--initial" in command else ""
    terminal.run(command, f"--tokens 1000 --blocks 400 --draft-vocab 192 --rows 8 --threads 1{initial}")
    run = terminal.folder / value_of(command, "--output")
    assert (run / "checkpoint" / "model.safetensors").is_file()
    assert "data:image/png" in (run / "report.html").read_text()


def measures_speculation(terminal, command):
    a_trained_drafter(terminal)
    drafter = "" if names_a_drafter(command) else f" {DRAFTING}"
    options = f"{TINY} --prompts 2 --max-tokens 12 --max-context 256 --threads 1{drafter}"
    assert "tokens per step" in terminal.run(command, options)


def finds_the_fastest(terminal, command):
    a_trained_drafter(terminal)
    a_request_log(terminal)
    output = terminal.run(command, f"{TINY} --prompts 1 --max-tokens 12 --max-context 256 --threads 1")
    assert re.search(r"^Fastest: .*\n  dspark serve tiny/target", output, re.MULTILINE)


def writes_a_random_model(terminal, command):
    assert "wrote random.gguf, 0.84 GB" in terminal.run(command, "--layers 1")
    terminal.run("rm random.gguf")


def plans_for_a_card(terminal, command):
    terminal.switch_on_llama_cpp()
    terminal.run("dspark bench random-model qwen3.8-27b --hollow --output qwen.gguf")
    assert re.search("layers on the GPU +66 of 66", terminal.run(command))


def measures_perplexity(terminal, command):
    terminal.write("text.txt", "some words that are judged one byte after the other")
    assert "over 50 tokens of text.txt" in terminal.run(command, f"{TINY} --text text.txt --threads 1")


def counts_on_a_device(terminal, command):
    """Check that the manual has exactly the printed table, whose counts are deterministic."""
    table = terminal.run(f"{command} 2>/dev/null")
    assert "| verifier" in table
    assert table in (ROOT / "tests" / "TOOLS.md").read_text("utf-8")


def a_capture(terminal):
    """Record the traffic between the conformance harness and the example peer."""
    the_example_peer(terminal)
    recorder = terminal.start(
        "dspark conformance capture --to tcp://127.0.0.1:7777 --listen tcp://127.0.0.1:7778 --output first.dspcap"
    )
    recorder.wait_for("(tcp://)")
    terminal.run("dspark conformance run --drafter tcp://127.0.0.1:7778 --facts facts.json", "--case DSP2-CMT-001")
    end(recorder.process)


def captures(terminal, command):
    recorder = terminal.start(command)
    assert recorder.wait_for(r"ready:? (\S+)").startswith("tcp://127.0.0.1:")
    assert end(recorder.process) == 0


def the_peer_listens(terminal, command):
    terminal.run(FACTS)
    assert terminal.start(command).wait_for(r"(tcp://\S+)") == terminal.here("tcp://127.0.0.1:7777")


def make_tests(terminal, command):
    """Run `make test` on one small file only, because this check is itself part of the test suite."""
    terminal.environment["PYTEST_ADDOPTS"] = "tests/proto/test_philox.py"
    assert re.search(r"\d+ passed", terminal.run(f"{command} {INSTALLED}"))


expensive = pytest.mark.expensive
"""The marker of a check that takes too long for CI, whose command CI still parses."""

SERVING = {
    r"make serve .*-GGUF": expensive(make_serves_a_gguf),
    r"dspark serve .*-GGUF": serves_a_gguf,
    r"make serve": make_serves,
    r"make test$": expensive(make_tests),
    r"dspark doctor qwen.gguf": expensive(plans_for_a_card),
    r"dspark doctor": says("threads per role"),
    r"dspark serve .*--(worker|workers-file) ": joins,
    r"dspark serve": serves,
    r"dspark worker": listens,
    r"dspark spark": joins,
    r"dspark chat": chats,
    r"dspark run-batch": after(a_batch, says("1 of 1 lines are answered")),
    r"dspark run .*--image": after(a_gguf_with_an_encoder, says("The answer reached its limit", "--max-tokens 1")),
    r"dspark run": says("The answer reached its limit", "--max-tokens 1"),
    r"cat notes.txt \| dspark run": summarises,
    r"dspark --install-completion": installs_completion,
    r"curl -o trace.json": expensive(after(a_server, writes("trace.json"))),
    r"curl \S+/v1/chat/completions": answers_curl,
    r"dspark soak": expensive(soaks),
    r"dspark check": after(a_guarded_worker, says(": ok", "--timeout 60")),
    r"dspark keys": writes("*.key", "*.key.pub"),
    r"\(umask 077": writes("link.secret"),
    r"openssl req": writes("ca.pem", "worker.key", "worker.pem"),
    r"dspark launch cluster.yaml --check": after(a_cluster_file, says("is valid")),
    r"dspark launch cluster.yaml --preflight": after(a_cluster_file, says("weights +ok")),
    r"dspark launch": launches,
    r"dspark apply .* --dry-run": expensive(after(a_changed_cluster, says("plan: add spare-0"))),
    r"dspark apply": after(a_changed_cluster, says("spare-0 is ready")),
    r"dspark restart": expensive(restarts),
}
MEASURING = {
    r"dspark train": expensive(trains),
    r"dspark export .*\.gguf": expensive(after(a_trained_drafter, writes("my-drafter.gguf"))),
    r"dspark export": expensive(after(a_trained_drafter, writes("exported-drafter/model.safetensors"))),
    r"dspark plan": says("workers needed"),
    r"dspark bench spec .*--requests": expensive(finds_the_fastest),
    r"dspark bench spec": measures_speculation,
    r"dspark bench random-model .*--hollow": expensive(says("wrote qwen.gguf, 16.81 GB")),
    r"dspark bench random-model": expensive(writes_a_random_model),
    r"dspark bench perplexity": measures_perplexity,
    r"dspark bench device": expensive(counts_on_a_device),
    r"dspark bench offline": expensive(says("64 of 64 texts are equal", f"{TINY} --max-tokens 4 --repetitions 1")),
}
CHECKING = {
    r"dspark ls --suggest": says("free RAM"),
    r"dspark ls": says("Nothing is stored|can free"),
    r"python -m tests.support.style": counts_style_findings,
    r"dspark fuzz": says("escapes", "--frames 400"),
    r"dspark sim": says("wrong", "--rounds 300 --seed 1"),
    r"dspark conformance list": says("DSP2-"),
    r"dspark conformance show": says("hunts:"),
    r"dspark conformance run --self": expensive(says('"must_failed": 0', "--transport inproc --case LIV")),
    r"dspark conformance run --drafter": after(the_example_peer, writes("out/*", options="--case DSP2-CMT-001")),
    r"dspark conformance selftest": says(r'"mutants_killed": [1-9]', "--case DSP2-PFX-001", status=6),  # others live
    r"dspark conformance codec": says(r"[1-9]\d* passed"),
    r"dspark conformance facts": writes("facts.json"),
    r"dspark conformance capture": expensive(captures),
    r"dspark conformance explain": expensive(after(a_capture, says("HELLO"))),
    r"dspark conformance replay": expensive(after(a_capture, says("no requirement is broken"))),
    r"python proto/examples/(plain_peer|function_drafter).py": the_peer_listens,
}
RUN = SERVING | MEASURING | CHECKING


def begins_with(pattern, command):
    return re.match(rf"(\.venv/bin/)?({pattern})", command) is not None


def pattern_of(command):
    return next((pattern for pattern in NOT_RUN | RUN if begins_with(pattern, command)), None)


def commands_for(table):
    return [command for command in printed() if pattern_of(command) in table]


@cache
def expensive_commands():
    """Return the commands that CI only parses: those whose check is marked, and those that repeat an earlier pattern.

    The README's commands come first.
    """
    commands = []
    seen_patterns = set()
    for command in commands_for(RUN):
        pattern = pattern_of(command)
        if pattern in seen_patterns or expensive.mark in getattr(RUN[pattern], "pytestmark", ()):
            commands.append(command)
        seen_patterns.add(pattern)
    return commands


def cases_for(table):
    return [
        pytest.param(command, marks=expensive if command in expensive_commands() else ())
        for command in commands_for(table)
    ]
