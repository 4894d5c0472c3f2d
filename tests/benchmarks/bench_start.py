"""Times `dspark run` from command to exit, beside another build of dspark and a script on llama-cpp-python.

    python -m tests.benchmarks.bench_start MODEL.gguf --against OTHER/bin/dspark
    python -m tests.benchmarks.bench_start MODEL.gguf --against OTHER/bin/dspark --serve
    python -m tests.benchmarks.bench_start MODEL.gguf --against OTHER/bin/dspark --first-start --stages 2
    python -m tests.benchmarks.bench_start MODEL.gguf --max-tokens 128 --llama-python RELEASE/bin/python

Every round runs all arms in a shuffled order, with a warm page cache and compiled bytecode. "first start" has an empty
derived cache, and "first digest" lacks only the digests of the weights. With --serve, it times `dspark serve` instead,
until its first token. --stages gives that server so many local pipeline stages.
llama-cpp-python must be an optimised build, which that of `make optional` is not.
"""

import argparse
import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from itertools import cycle, islice
from pathlib import Path
from statistics import median

from dspark.models.files import file_cache
from dspark.process import http_client
from dspark.process.files import derived_cache
from dspark.process.hardware import topology

QUESTIONS = (
    "Explain in detail, step by step, how a bicycle's gears work.",
    "Write a long story about a lighthouse keeper who loses his key.",
    "Give me ten tips for growing tomatoes on a balcony, and explain each.",
    "Write a Python class for a bank account, with docstrings and an example.",
    "Write a long essay on why cities should plant more trees.",
)
SERVER_OPTIONS = ("--port", 0, "--join-listen", "off", "--max-context", 2048)
LLAMA_SCRIPT = """
import sys
from llama_cpp import Llama

path, question, max_tokens, threads = sys.argv[1:]
model = Llama(path, n_ctx=2048, n_threads=int(threads), n_threads_batch=int(threads), verbose=False)
reply = model.create_chat_completion([{"role": "user", "content": question}], max_tokens=int(max_tokens), temperature=0)
if reply["usage"]["completion_tokens"] >= int(max_tokens):
    print("The answer reached its limit", file=sys.stderr)
"""


def list_commands(options, question):
    arguments = ["run", options.model, question, "--max-tokens", options.max_tokens, "--temperature", 0]
    if options.serve or options.stages:
        arguments = ["serve", options.model, "--pipeline-parallel-size", options.stages or 1, *SERVER_OPTIONS]
    commands = {"dspark": [Path(sys.executable).with_name("dspark"), *arguments]}
    if options.first_start:
        commands["first start"] = commands["first digest"] = commands["dspark"]
    if options.against:
        commands["other build"] = [options.against, *arguments]
    if options.llama_python:
        script_arguments = [options.model, question, options.max_tokens, topology.default_threads()]
        commands["llama.cpp"] = [options.llama_python, "-c", LLAMA_SCRIPT, *script_arguments]
    return commands


def make_environment(folder):
    """A state folder of its own hides any running server from a command."""
    bytecode = {"PYTHONDONTWRITEBYTECODE": "", "PYTHONPYCACHEPREFIX": str(Path(folder).with_name("bytecode"))}
    return os.environ | bytecode | {derived_cache.FOLDER_VARIABLE: folder, "XDG_STATE_HOME": folder}


def time_server(command, folder):
    """Return the seconds until the server has answered with one token, and stop it."""
    pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    lines = []
    started_s = time.perf_counter()
    with subprocess.Popen(list(map(str, command)), text=True, env=make_environment(folder), **pipes) as server:
        for line in server.stdout:
            lines.append(line)
            if line.startswith("ready: "):
                body = {"messages": [{"role": "user", "content": "Hi"}], "max_tokens": 1}
                with http_client.request(f"{line.split()[1]}/v1/chat/completions", body, timeout_s=120) as response:
                    reply = response.read().decode()
                duration_s = time.perf_counter() - started_s
                server.terminate()
                server.communicate()
                if response.status == 200:
                    return duration_s
                lines.append(reply)
                break
    sys.exit(f"{command[0]} failed:\n{''.join(lines)}")


def time_command(command, folder):
    """Return the seconds until the command has exited."""
    environment = make_environment(folder)
    started_s = time.perf_counter()
    result = subprocess.run(list(map(str, command)), input="", capture_output=True, text=True, env=environment)
    if "reached its limit" not in result.stderr:
        sys.exit(f"{command[0]} failed, or its answer is too short to compare:\n{result.stdout}{result.stderr}")
    return time.perf_counter() - started_s


def prepare_folder(arm, root):
    """Return the derived cache of an arm. Each has its own, so that no build finds what another has stored."""
    folder = Path(root, arm)
    if arm == "first start":
        shutil.rmtree(folder, ignore_errors=True)
    elif arm == "first digest":
        shutil.rmtree(folder / file_cache.folder().name, ignore_errors=True)
    return str(folder)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("model")
    parser.add_argument("--max-tokens", type=int, default=1)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--first-start", action="store_true")
    parser.add_argument("--against")
    exclusive = parser.add_mutually_exclusive_group()
    exclusive.add_argument("--serve", action="store_true")
    exclusive.add_argument("--stages", type=int)
    exclusive.add_argument("--llama-python")
    options = parser.parse_args()
    measure = time_server if options.serve or options.stages else time_command

    times_s = defaultdict(list)
    with tempfile.TemporaryDirectory() as folder:
        for name, command in list_commands(options, "Hi").items():
            if name not in ("first start", "llama.cpp"):
                measure([*command, "--max-tokens", 1], prepare_folder(name, folder))
        for question in islice(cycle(QUESTIONS if options.max_tokens > 1 else ["Hi"]), options.rounds):
            arms = list(list_commands(options, question).items())
            random.shuffle(arms)
            for name, command in arms:
                times_s[name].append(measure(command, prepare_folder(name, folder)))
    for name, samples_s in sorted(times_s.items()):
        ratios = [ours_s / theirs_s for ours_s, theirs_s in zip(times_s["dspark"], samples_s, strict=True)]
        spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
        print(f"{name:12} {median(samples_s):6.2f} s   dspark over it: {median(ratios):.2f} ({spread})")


if __name__ == "__main__":
    main()
