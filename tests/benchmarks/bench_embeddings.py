"""Checks embeddings and reranking over HTTP against transformers, on paragraphs of Python's language reference.

    python -m tests.benchmarks.bench_embeddings accuracy MODEL [--reference CHECKPOINT] [--pooling last]

MODEL is on this disk, since the check runs as root in a network namespace with only loopback. It fails below a cosine
of 0.999, or if fewer than 49 of 50 queries get the same first hit.
"""

import argparse
import random

import httpx
import numpy as np

from tests.benchmarks.embedding_work import DOCUMENTS_PER_QUERY, make_body, pick_texts
from tests.dspark.app.router.routers import private_network
from tests.support.processes import child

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


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("check", choices=["accuracy"])
    parser.add_argument("model")
    parser.add_argument("--reference", help="the checkpoint of a MODEL that is a GGUF")
    parser.add_argument("--pooling", choices=["mean", "last"])
    options = parser.parse_args()
    pooling = [f"--pooling={options.pooling}"] if options.pooling else []
    with private_network(), child("serve", options.model, "--threads=2", "--port=0", *pooling) as server:
        url = server.wait_for(r"^ready: (\S+)")
        if CLIENT.get(f"{url}/ready").json()["engine"]["task"] == "score":
            check_ranking(url, options.reference or options.model)
        else:
            check_vectors(url, options.reference or options.model, options.pooling)


if __name__ == "__main__":
    main()
