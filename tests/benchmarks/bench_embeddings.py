"""Checks and measures embeddings and reranking over HTTP, on paragraphs of Python's language reference.

    python -m tests.benchmarks.bench_embeddings accuracy MODEL [--reference CHECKPOINT]
    python -m tests.benchmarks.bench_embeddings speed MODEL [--llama-server FILE --gguf FILE...] [--python FILE
        [--onnx FILE...]] [--other-dspark FILE] [--pooling last]

MODEL is on this disk, since both run as root in a network namespace with only loopback.

`accuracy` compares a model with mean pooling, or a cross-encoder, with transformers. It fails below a cosine of 0.999,
or if fewer than 49 of 50 queries get the same first hit.

`speed` sends short and long inputs from one client and from eight, and shuffles the servers in every round. A short
request is one query, or a query with ten sentences. A long one has four passages, or a query with ten. `--python` has
sentence-transformers and ONNX Runtime, which `bench_embeddings_peer.py` serves.
"""

import argparse
import random
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from pathlib import Path
from statistics import median

import httpx
import numpy as np
import psutil

from tests.benchmarks.embedding_work import (
    DOCUMENTS_PER_QUERY,
    llama_server_command,
    make_body,
    pick_texts,
    python_peer_command,
)
from tests.dspark.app.router.routers import private_network
from tests.support.processes import child, wait_until

MIN_COSINE = 0.999
QUERY_COUNT = 50
MIN_SAME_FIRST_HITS = 49
HARD_TEXTS = (
    *(
        "",
        " ",
        "\n\t",
        ".",
        "a",
        "\u200b",
        "a\0b",
        "[SEP] and [MASK]",
        "x" * 300,
        "word " * 126,
        "  two  spaces ",
    ),
    *("Où est le café? Ça coûte très cher.", "Straße, Ærø, İstanbul, Łódź", "Cafe\u0301", "Tiếng Việt có dấu"),
    *("今天天气很好，我们去公园。", "がっこうでパンを食べます", "한국어 문장을 임베딩합니다", "ｆｕｌｌ　ｗｉｄｔｈ"),
    *("I love it 😀👍🏽", "👨‍👩‍👧", "ΟΔΟΣ Привет, мир", "हिन्दी भाषा में वाक्य", "مَرْحَبًا بالعالم"),
)
PROCESSES = {}
"""The process of each server, by its URL."""
PORTS = count(9000)
CLIENT = httpx.Client(trust_env=False, timeout=300)


def post(url, body):
    answer = CLIENT.post(f"{url}/v1/{'rerank' if 'query' in body else 'embeddings'}", json=body)
    assert answer.is_success, answer.text
    return answer.json()


def read_vectors(answer):
    vectors = np.array([one["embedding"] for one in answer["data"]])
    return vectors / np.linalg.norm(vectors, axis=1, keepdims=True)


def find_first_hit(answer):
    return max(answer["results"], key=lambda result: result["relevance_score"])["index"]


def list_serve_options(options):
    return [
        options.model,
        f"--threads={options.threads}",
        *([f"--pooling={options.pooling}"] if options.pooling else []),
    ]


@contextmanager
def dspark_server(options):
    """Yield the URL, and whether the model is a reranker."""
    with child("serve", *list_serve_options(options), "--port=0") as server:
        url = server.wait_for(r"^ready: (\S+)")
        PROCESSES[url] = psutil.Process(server.process.pid)
        yield url, CLIENT.get(f"{url}/ready").json()["engine"]["task"] == "score"


@contextmanager
def peer_server(command):
    port = next(PORTS)
    url = f"http://127.0.0.1:{port}"

    def is_ready():
        assert process.poll() is None, command
        with suppress(httpx.TransportError):
            return CLIENT.get(f"{url}/health").is_success

    words = list(map(str, [*command, "--port", port]))
    with subprocess.Popen(words, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            wait_until(is_ready, timeout_s=300, interval_s=0.2)
            PROCESSES[url] = psutil.Process(process.pid)
            yield url
        finally:
            process.terminate()


def list_peers(options, reranks):
    """Return the command of each peer by its name."""
    peers = {}
    for file in options.gguf:
        command = llama_server_command(options.llama_server, file, options.threads, reranks)
        peers[f"llama-server, {file.name}"] = [*command, "--pooling", options.pooling] if options.pooling else command
    if options.python:
        command = python_peer_command(options.python, options.model, options.threads, reranks)
        peers["sentence-transformers"] = command
        peers |= {f"ONNX Runtime, {file.name}": [*command, "--onnx", file] for file in options.onnx}
    if options.other_dspark:
        peers["the other dspark"] = [options.other_dspark, "serve", *list_serve_options(options)]
    return peers


def check_vectors(url, reference, pooling):
    from transformers import AutoModel, AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(reference, local_files_only=True)
    model = AutoModel.from_pretrained(reference, dtype="float32", local_files_only=True).requires_grad_(False)
    texts = [*HARD_TEXTS, *(text for seed in range(10) for text in pick_texts(random.Random(seed), 10, (3, 70)))]
    texts = [text for text in texts if tokenizer(text)["input_ids"]]
    states = [model(**tokenizer(text, return_tensors="pt")).last_hidden_state[0].numpy() for text in texts]
    expected = np.array([rows[-1] if pooling == "last" else rows.mean(0) for rows in states])
    answer = post(url, {"input": texts})
    cosines = (read_vectors(answer) * expected).sum(axis=1) / np.linalg.norm(expected, axis=1)
    print(f"{len(texts)} texts: the lowest cosine is {np.min(cosines):.6f}, for {texts[np.argmin(cosines)][:40]!r}")
    assert all(cosine >= MIN_COSINE for cosine in cosines)
    assert answer["usage"]["prompt_tokens"] == sum(map(len, states))


def check_ranking(url, reference):
    from transformers import AutoModelForSequenceClassification, AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(reference, local_files_only=True)
    model = AutoModelForSequenceClassification.from_pretrained(reference, local_files_only=True).requires_grad_(False)
    same_count = 0
    for seed in range(QUERY_COUNT):
        body = make_body(seed, reranks=True, is_long=seed % 5 == 0)
        queries = [body["query"]] * DOCUMENTS_PER_QUERY
        logits = model(**tokenizer(queries, body["documents"], padding=True, return_tensors="pt")).logits
        if find_first_hit(post(url, body)) == logits.argmax():
            same_count += 1
    print(f"{same_count} of {QUERY_COUNT} queries have transformers' first hit")
    assert same_count >= MIN_SAME_FIRST_HITS


def check_accuracy(options):
    with dspark_server(options) as (url, reranks):
        if reranks:
            check_ranking(url, options.reference or options.model)
        else:
            check_vectors(url, options.reference or options.model, options.pooling)


def time_requests(url, bodies, client_count):
    """Return the seconds that all requests take, and their answers."""
    with ThreadPoolExecutor(client_count) as clients:
        started_s = time.perf_counter()
        answers = list(clients.map(lambda body: post(url, body), bodies))
        return time.perf_counter() - started_s, answers


def describe_agreement(answers, own_answers):
    pairs = list(zip(answers, own_answers, strict=True))
    if "results" in answers[0]:
        same = [answer for answer, own in pairs if find_first_hit(answer) == find_first_hit(own)]
        return f"dspark's first hit in {len(same)} of {len(pairs)}"
    return f"cosine {min((read_vectors(answer) * read_vectors(own)).sum(axis=1).min() for answer, own in pairs):.5f}"


def time_case(options, urls, reranks, is_long, client_count):
    request_count = max(int(options.scale * (8 if is_long else 24 if reranks else 128)), client_count)
    durations_s = {name: [] for name in urls}
    cpu_s = {name: -sum(PROCESSES[url].cpu_times()[:2]) for name, url in urls.items()}
    answers = {}
    for round_number in range(options.rounds):
        # No text repeats, so that no server gains from a cache.
        seeds = [f"{is_long} {client_count} {round_number} {index}" for index in range(request_count)]
        bodies = [make_body(seed, reranks, is_long) for seed in seeds]
        for name in random.Random(round_number).sample(list(urls), len(urls)):
            duration_s, answers[name] = time_requests(urls[name], bodies, client_count)
            durations_s[name].append(duration_s)
    for name, url in urls.items():
        cpu_s[name] += sum(PROCESSES[url].cpu_times()[:2])
    tokens = median(answer["usage"]["total_tokens"] for answer in answers["dspark"])
    print(f"requests of about {tokens:.0f} tokens, {client_count} at a time:")
    for name, values in durations_s.items():
        speedups = np.divide(values, durations_s["dspark"])
        speedup = f"{median(speedups):.2f} ({min(speedups):.2f} to {max(speedups):.2f})"
        comparison = f"dspark is {speedup} times as fast; {describe_agreement(answers[name], answers['dspark'])}"
        cpu_ms = 1000 * cpu_s[name] / (request_count * options.rounds)
        speed = f"{request_count / median(values):.1f} requests/s, {cpu_ms:.1f} ms of CPU each;"
        print(f"  {name}: {speed}", "" if name == "dspark" else comparison)


def check_speed(options):
    with ExitStack() as stack:
        url, reranks = stack.enter_context(dspark_server(options))
        peers = list_peers(options, reranks)
        urls = {"dspark": url} | {name: stack.enter_context(peer_server(command)) for name, command in peers.items()}
        for url in urls.values():
            time_requests(url, [make_body("warm", reranks, is_long) for is_long in (True, False)], client_count=1)
        for is_long in (False, True):
            for client_count in options.clients:
                time_case(options, urls, reranks, is_long, client_count)


def main():
    checks = {"accuracy": check_accuracy, "speed": check_speed}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("check", choices=checks)
    parser.add_argument("model")
    parser.add_argument("--reference", help="the checkpoint of a MODEL that is a GGUF")
    parser.add_argument("--pooling", choices=["mean", "last"])
    parser.add_argument("--llama-server", type=Path)
    parser.add_argument("--gguf", type=Path, nargs="+", default=[])
    parser.add_argument("--python", type=Path)
    parser.add_argument("--onnx", type=Path, nargs="+", default=[])
    parser.add_argument("--other-dspark", type=Path, help="the command of another installation")
    parser.add_argument("--threads", type=int, default=2)
    parser.add_argument("--clients", type=int, nargs="+", default=[1, 8], help="the numbers of concurrent clients")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--scale", type=float, default=1, help="a factor of the number of requests")
    arguments = parser.parse_args()
    with private_network():
        checks[arguments.check](arguments)


if __name__ == "__main__":
    main()
