"""Checks and measures /v1/embeddings with sentence-transformers/all-MiniLM-L6-v2.

    python -m tests.benchmarks.bench_minilm accuracy FILE.gguf
    python -m tests.benchmarks.bench_minilm speed FILE.gguf

llama.cpp's `convert_hf_to_gguf.py --outtype f16` makes the file. Both run in a network namespace with only loopback.
`accuracy` needs the checkpoint in the hub's cache, and fails if a vector's cosine to transformers' is below 0.999.
`speed` sends 256 passages in one request to dspark, and to the `llama-server` in LLAMA_CPP_LIB_PATH, so that both use
the same build. `llama-server` gets several batch settings, and the arms are shuffled in every round. It fails if
dspark's median is below 0.9 of the best of those.
"""

import argparse
import os
import random
import subprocess
import time
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from statistics import median

import httpx
import numpy as np

from tests.router.routers import private_network
from tests.support.processes import ROOT, child, wait_until

REPOSITORY = "sentence-transformers/all-MiniLM-L6-v2"
MIN_COSINE = 0.999
MIN_SPEED_RATIO = 0.9
PASSAGE_COUNT = 256
HARD_TEXTS = (
    *("", " ", "\n\t", ".", "a", "\u200b", "a\0b", "[SEP] and [MASK]", "x" * 300, "word " * 510),
    *("Où est le café? Ça coûte très cher.", "Straße, Ærø, İstanbul, Łódź", "Cafe\u0301", "Tiếng Việt có dấu"),
    *("今天天气很好，我们去公园。", "がっこうでパンを食べます", "한국어 문장을 임베딩합니다", "ｆｕｌｌ　ｗｉｄｔｈ"),
    *("I love it 😀👍🏽", "👨‍👩‍👧", "ΟΔΟΣ Привет, мир", "हिन्दी भाषा में वाक्य", "مَرْحَبًا بالعالم"),
)
BATCH_TOKENS_BY_SLOTS = {1: 512, 4: 512, 16: 2048}
"""The settings of `llama-server`. One slot computes each passage alone, and 4 with 512 tokens is its default."""


def list_passages():
    """Return passages of 20 to 80 words from the manual."""
    words = (ROOT / "docs" / "concepts" / "glossary.md").read_text("utf-8").split()
    words = [word for word in words if word.strip(".,").isalpha()]
    chooser = random.Random(0)
    starts = [chooser.randrange(len(words) - 80) for _ in range(PASSAGE_COUNT)]
    return [" ".join(words[start : start + chooser.randint(20, 80)]) for start in starts]


def embed(url, texts):
    answer = httpx.post(f"{url}/v1/embeddings", json={"input": texts}, trust_env=False, timeout=300)
    assert answer.is_success, answer.text
    fields = answer.json()
    return np.array([one["embedding"] for one in fields["data"]]), fields["usage"]["prompt_tokens"]


@contextmanager
def dspark_server(file, threads):
    with child("serve", file, "--port=0", f"--threads={threads}") as server:
        yield server.wait_for(r"^ready: (\S+)")


@contextmanager
def llama_server(file, threads, slots, batch_tokens):
    url = f"http://127.0.0.1:{9000 + slots}"
    command = [Path(os.environ["LLAMA_CPP_LIB_PATH"], "llama-server"), "-m", file, "--embeddings", "-t", threads]
    command += ["--port", 9000 + slots, "-np", slots, "-c", 512 * slots, "-b", batch_tokens, "-ub", batch_tokens]
    command += ["--cache-ram", 0]

    def is_ready():
        assert process.poll() is None
        with suppress(httpx.TransportError):
            return httpx.get(f"{url}/health", trust_env=False).is_success

    with subprocess.Popen(list(map(str, command)), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            wait_until(is_ready, interval_s=0.2)
            yield url
        finally:
            process.terminate()


def compute_reference(texts):
    """Return the vector of each text by transformers, and the number of all their tokens."""
    import torch
    from transformers import AutoModel, AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(REPOSITORY, local_files_only=True)
    model = AutoModel.from_pretrained(REPOSITORY, local_files_only=True)
    with torch.no_grad():
        states = [model(**tokenizer(text, return_tensors="pt")).last_hidden_state[0] for text in texts]
    return np.array([rows.mean(0).numpy() for rows in states]), sum(map(len, states))


def check_accuracy(options):
    texts = [*HARD_TEXTS, *list_passages()[:32]]
    with dspark_server(options.file, options.threads) as url:
        vectors, token_count = embed(url, texts)
    expected, expected_token_count = compute_reference(texts)
    assert vectors.shape == expected.shape
    cosines = (vectors * expected).sum(axis=1) / np.linalg.norm(expected, axis=1)
    print(f"{len(texts)} texts: the lowest cosine is {np.min(cosines):.6f}, for {texts[np.argmin(cosines)][:40]!r}")
    assert all(cosine >= MIN_COSINE for cosine in cosines)
    assert token_count == expected_token_count


def check_speed(options):
    passages = list_passages()
    with ExitStack() as stack:
        urls = {"dspark": stack.enter_context(dspark_server(options.file, options.threads))}
        for slots in options.slots:
            batch_tokens = BATCH_TOKENS_BY_SLOTS[slots]
            server = llama_server(options.file, options.threads, slots, batch_tokens)
            urls[f"llama-server -np {slots} -ub {batch_tokens}"] = stack.enter_context(server)
        warm_vectors = [embed(url, passages[:16])[0] for url in urls.values()]
        assert all((vectors * warm_vectors[0]).sum(1).min() >= MIN_COSINE for vectors in warm_vectors)
        durations_s = {name: [] for name in urls}
        token_counts = set()
        for round_number in range(options.rounds):
            for name in random.Random(round_number).sample(list(urls), len(urls)):
                started_s = time.perf_counter()
                token_counts.add(embed(urls[name], passages)[1])
                durations_s[name].append(time.perf_counter() - started_s)
                print(f"round {round_number}, {name}: {durations_s[name][-1]:.2f} s", flush=True)
    (token_count,) = token_counts
    speeds = {name: token_count / median(values) for name, values in durations_s.items()}
    for name, speed in speeds.items():
        print(f"{name}: {speed:,.0f} tokens/s")
    ratio = speeds.pop("dspark") / max(speeds.values())
    print(f"{len(passages)} passages, {token_count:,} tokens: dspark has {ratio:.2f} of llama-server's best speed")
    assert ratio >= MIN_SPEED_RATIO


def main():
    checks = {"accuracy": check_accuracy, "speed": check_speed}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("check", choices=checks)
    parser.add_argument("file")
    parser.add_argument("--threads", type=int, default=2)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--slots", type=int, nargs="+", choices=BATCH_TOKENS_BY_SLOTS, default=BATCH_TOKENS_BY_SLOTS)
    arguments = parser.parse_args()
    with private_network():
        checks[arguments.check](arguments)


if __name__ == "__main__":
    main()
