"""Checks and measures `dspark serve --all-models` with real models, which must have been downloaded.

    python -m tests.benchmarks.bench_switching mixed
    python -m tests.benchmarks.bench_switching speed
    python -m tests.benchmarks.bench_switching sharing
    python -m tests.benchmarks.bench_switching repositories

`mixed` sends 300 requests in four APIs from eight clients to three models, with room for two. It fails if a request
does, if a greedy text differs from a single server's, or if a process outlives `kill -9` of the gateway.
`speed` compares a loaded model's streamed answers with a single server's, while another model is loaded and idle.
`sharing` compares two models that answer at once with the same answers one after the other.
Both shuffle their arms in every round.
`repositories` needs no download. It measures the gateway's CPU time for a chat's turn beside 3, 30 and 300 cached
repositories of tiny models. A turn asks for the model's card and its /props, and then streams an answer.
"""

import argparse
import json
import os
import random
import tempfile
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from statistics import median, quantiles

import httpx
import psutil

from tests.dspark.app.multi_model.families import list_survivors
from tests.dspark.app.multi_model.stores import cache_files, gguf_header
from tests.support.processes import child, wait_until

MODELS = [f"HuggingFaceTB/SmolLM2-{size}-Instruct" for size in ("360M", "135M", "1.7B")]
QUESTIONS = (
    "Explain how a bicycle's gears work.",
    "Write a story about a lighthouse keeper.",
    "Give me ten tips for growing tomatoes.",
    "Write a Python class for a bank account.",
)
APIS = ("chat", "completions", "messages", "responses")
REQUEST_COUNT = 300
CLIENT_COUNT = 8
SHORT_ANSWER_TOKENS = 8
TIMED_ANSWER_TOKENS = 48
IDLE_S = 5
REPOSITORY_COUNTS = (3, 30, 300)


@contextmanager
def serve(*arguments):
    """Yield a client of a new server, and the server's process."""
    with child("serve", "--port=0", "--join-listen=off", "--max-context=2048", *arguments) as server:
        url = server.wait_for(r"^ready: (\S+)")
        with httpx.Client(base_url=url, trust_env=False, timeout=900) as client:
            yield client, psutil.Process(server.process.pid)


def ask(client, model, api, question, max_tokens=SHORT_ANSWER_TOKENS):
    """Return the text of a greedy answer. Chats are streamed."""

    def post(path, **fields):
        response = client.post(path, json={"model": model, "temperature": 0, **fields})
        assert response.is_success, response.text
        return response

    messages = [{"role": "user", "content": question}]
    if api == "completions":
        return post("/v1/completions", prompt=question, max_tokens=max_tokens).json()["choices"][0]["text"]
    if api == "messages":
        return post("/v1/messages", messages=messages, max_tokens=max_tokens).json()["content"][0]["text"]
    if api == "responses":
        output = post("/v1/responses", input=question, max_output_tokens=max_tokens).json()["output"]
        return output[0]["content"][0]["text"]
    lines = post("/v1/chat/completions", messages=messages, max_tokens=max_tokens, stream=True).text.split("\n")
    events = [json.loads(line.removeprefix("data: ")) for line in lines if line.startswith("data: {")]
    return "".join(event["choices"][0]["delta"].get("content") or "" for event in events)


def check_mixed_traffic(models):
    expected = {}
    for model in models:
        with serve(model) as (client, _):
            for api in APIS:
                expected |= {(model, api, question): ask(client, model, api, question) for question in QUESTIONS}
    answer_sets = {tuple(text for request, text in expected.items() if request[0] == model) for model in models}
    assert len(answer_sets) == len(models), "two models answer alike, so a wrong route would not show"

    requests = random.Random(0).choices(list(expected), k=REQUEST_COUNT)
    with serve("--all-models", "--models-max=2") as (client, gateway):

        def check_and_time(request):
            started_s = time.perf_counter()
            assert ask(client, *request) == expected[request], request
            return time.perf_counter() - started_s

        with ThreadPoolExecutor(CLIENT_COUNT) as clients:
            latencies_s = list(clients.map(check_and_time, requests))
        statuses = [card["status"] for card in client.get("/v1/models").json()["data"]]
        assert [status["value"] for status in statuses].count("loaded") == 2
        print(f"{len(latencies_s)} answers equal a single server's, with {sum(one['loads'] for one in statuses)} loads")
        print(f"latency: median {median(latencies_s):.1f} s, longest {max(latencies_s):.1f} s")
        family = gateway.children(recursive=True)
        gateway.kill()
        wait_until(lambda: not list_survivors(family))
        print(f"all {len(family)} child processes have ended after kill -9 of the gateway")


def compare(arms, rounds):
    """Print the speed of the first arm over that of the second. Each is a function of the question."""
    generator = random.Random(0)
    times_s = defaultdict(list)
    for number in range(len(QUESTIONS) + rounds):
        for name in generator.sample(list(arms), len(arms)):
            started_s = time.perf_counter()
            arms[name](QUESTIONS[number % len(QUESTIONS)])
            if number >= len(QUESTIONS):  # the first rounds fill the prefix caches
                times_s[name].append(time.perf_counter() - started_s)
    first, second = arms
    ratios = [second_s / first_s for first_s, second_s in zip(times_s[first], times_s[second], strict=True)]
    low, middle, high = quantiles(ratios)
    print("; ".join(f"{name}: {median(times_s[name]):.3f} s" for name in arms))
    print(f"speed of {first} over {second}: {middle:.3f} (quartiles {low:.3f} and {high:.3f}, {rounds} rounds)")


def chat(client, model, question):
    return ask(client, model, "chat", question, TIMED_ANSWER_TOKENS)


def measure_speed(models, rounds):
    with serve(models[0]) as (single, _), serve("--all-models") as (several, gateway):
        for model in models[:2]:
            chat(several, model, QUESTIONS[0])
        arms = {
            "the gateway": lambda question: chat(several, models[0], question),
            "a single server": lambda question: chat(single, models[0], question),
        }
        compare(arms, rounds)
        family = [gateway, *gateway.children(recursive=True)]
        for process in family:
            process.cpu_percent()
        time.sleep(IDLE_S)
        print(f"idle with two models: {sum(process.cpu_percent() for process in family):.1f} % of one core")


def measure_sharing(models, rounds):
    with serve("--all-models") as (client, _):

        def ask_both(question, client_count):
            with ThreadPoolExecutor(client_count) as clients:
                list(clients.map(lambda model: chat(client, model, question), models[:2]))

        arms = {
            "two at once": lambda question: ask_both(question, 2),
            "one after the other": lambda question: ask_both(question, 1),
        }
        compare(arms, rounds)


def fill_cache(cache, checkpoint_files, count):
    """Cache `count` repositories, of which every second has three GGUFs."""
    cache_files(cache, "org/Chat-1B", checkpoint_files)
    ggufs = {f"m-{tag}.gguf": gguf_header("llama", name=tag) for tag in ("Q2_K", "Q4_K_M", "Q8_0")}
    for number in range(1, count):
        cache_files(cache, f"org/M{number}-1B", ggufs if number % 2 else checkpoint_files)


def measure_cpu_ms(process, action, rounds):
    """Return the CPU time that `process` spends on one `action`, without its children's."""
    action()
    started_s = sum(process.cpu_times()[:2])
    for _ in range(rounds):
        action()
    return (sum(process.cpu_times()[:2]) - started_s) / rounds * 1000


def take_turn(client, model):
    assert client.get(f"/v1/models/{model}").is_success
    assert client.get("/props", params={"model": model}).is_success
    ask(client, model, "chat", QUESTIONS[0])


def measure_repositories(folder, rounds):
    from dspark.random_models.tiny_pair import write_target

    target = write_target(folder / "target", head_dim=32, max_position_embeddings=2048)
    checkpoint_files = {file.name: file.read_bytes() for file in target.iterdir()}
    print("repositories | a turn by full name | by short name | after listing the models | (ms of CPU time)")
    for count in REPOSITORY_COUNTS:
        os.environ["HF_HUB_CACHE"] = str(folder / f"cache-{count}")
        fill_cache(folder / f"cache-{count}", checkpoint_files, count)
        time.sleep(2)  # the gateway trusts no younger file to be unchanged
        with serve("--all-models", "--threads=1", "--num-speculative-tokens=0") as (client, gateway):
            actions = (
                lambda: take_turn(client, "org/Chat-1B"),
                lambda: take_turn(client, "chat:1b"),
                lambda: client.get("/v1/models").is_success and take_turn(client, "org/Chat-1B"),
            )
            print(count, *(f"{measure_cpu_ms(gateway, action, rounds):.1f}" for action in actions), sep=" | ")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("part", choices=("mixed", "speed", "sharing", "repositories"))
    parser.add_argument("--models", nargs=3, default=MODELS, help="names that `dspark ls` shows; the first is timed")
    parser.add_argument("--rounds", type=int, default=16)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        os.environ.update(XDG_STATE_HOME=folder, DSPARK_DERIVED_CACHE=folder, HF_HUB_OFFLINE="1")
        if arguments.part == "mixed":
            check_mixed_traffic(arguments.models)
        elif arguments.part == "speed":
            measure_speed(arguments.models, arguments.rounds)
        elif arguments.part == "repositories":
            measure_repositories(Path(folder), arguments.rounds)
        else:
            measure_sharing(arguments.models, arguments.rounds)


if __name__ == "__main__":
    main()
