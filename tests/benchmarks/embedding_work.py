"""The requests and the peers' commands for embeddings and reranking, which `bench_embeddings` and `jobs` share.

The texts are runs of words from Python's language reference.
"""

import random
from pathlib import Path
from pydoc_data.topics import topics

DOCUMENTS_PER_QUERY = 10
WORDS = [word for topic in sorted(topics) for word in topics[topic].split() if word.strip(".,").isalpha()]


def pick_texts(chooser: random.Random, text_count: int, word_counts: tuple[int, int]) -> list[str]:
    """Return texts that lie near each other, and so are about one subject."""
    first = chooser.randrange(len(WORDS) - 2000)
    starts = [first + chooser.randrange(1500) for _ in range(text_count)]
    return [" ".join(WORDS[start : start + chooser.randint(*word_counts)]) for start in starts]


def make_body(seed: int | str, reranks: bool, is_long: bool) -> dict[str, object]:
    chooser = random.Random(seed)
    (query,) = pick_texts(random.Random(seed), 1, (5, 14))
    if reranks:
        return {
            "query": query,
            "documents": pick_texts(chooser, DOCUMENTS_PER_QUERY, (60, 140) if is_long else (10, 25)),
        }
    return {"input": pick_texts(chooser, 4, (100, 170)) if is_long else [query]}


def llama_server_command(program: str | Path, gguf: Path, threads: int, reranks: bool) -> list[object]:
    command = [program, "-m", gguf, "--reranking" if reranks else "--embeddings", "-t", threads]
    return [*command, "-c", 2048, "-np", 4, "-b", 512, "-ub", 512, "--cache-ram", 0]


def python_peer_command(python: Path, checkpoint: str | Path, threads: int, reranks: bool) -> list[object]:
    script = Path(__file__).with_name("embeddings_peer.py")
    return [python, script, checkpoint, threads, *(["--reranks"] if reranks else [])]
