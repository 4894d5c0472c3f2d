"""`dspark bench offline`: times one batch of greedy chats through the `LLM` class and through HTTP, and compares them.

Both engines stay loaded with the same options, and take turns in alternating order. Every request has a new
`cache_salt`, so that no repetition reuses the prefixes or the answers of an earlier repetition.
"""

import statistics
import time
import uuid
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from dspark.bench.chat_prompts import sample_questions
from dspark.bench.peer_servers import ComparedCapacity, DsparkServer
from dspark.bench.runner import BenchRunner
from dspark.bench.streamed_completions import call
from dspark.offline.llm import LLM, Conversation
from dspark.offline.params import SamplingParams

_REQUEST_TIMEOUT_S = 3600
_PROMPT_CONTEXT_TOKENS = 256

Answers = list[tuple[str, int]]
"""The text and the number of generated tokens for each conversation."""


@dataclass(frozen=True, slots=True)
class OfflineThroughput:
    """The throughput of each repetition, and how many of the compared texts were equal."""

    tokens_per_s: dict[str, list[float]]
    equal_texts: int
    compared_texts: int

    def as_text(self) -> str:
        """Return the medians with their ranges. The ratio is taken within each repetition."""
        ratios = [llm / http for llm, http in zip(self.tokens_per_s["LLM"], self.tokens_per_s["HTTP"], strict=True)]
        rows = {f"{name}, tokens/s": values for name, values in self.tokens_per_s.items()} | {"LLM / HTTP": ratios}
        lines = [
            f"{name:16}{statistics.median(values):.2f} ({min(values):.2f} to {max(values):.2f})"
            for name, values in rows.items()
        ]
        return "\n".join([*lines, f"{self.equal_texts} of {self.compared_texts} texts are equal"])


def run(
    target: str, *, prompts: int, max_tokens: int, slots: int, repetitions: int, log: Callable[[str], None]
) -> OfflineThroughput:
    """Start both engines, and measure them. Raises UserError."""
    batch = [[{"role": "user", "content": question}] for question in sample_questions(prompts)]
    capacity = ComparedCapacity(slots, _PROMPT_CONTEXT_TOKENS + max_tokens)
    server = DsparkServer("the HTTP server", target, "{}", capacity)
    with BenchRunner(log) as runner:
        runner.start(server)
        server.wait_until_idle()
        log("starting the LLM")
        llm = LLM(target, quiet=True, slots=slots, max_context=capacity.context, enable_prefix_caching=False)
        runner.enter_context(llm)
        arms: dict[str, Callable[[Sequence[Conversation]], Answers]] = {
            "LLM": lambda conversations: _ask_llm(llm, conversations, max_tokens),
            "HTTP": lambda conversations: _ask_server(server.url, conversations, max_tokens),
        }
        for ask in arms.values():
            ask(batch[:slots])  # the warm-up
        tokens_per_s: dict[str, list[float]] = {name: [] for name in arms}
        matches = []
        for repetition in range(repetitions):
            log(f"repetition {repetition + 1} of {repetitions}")
            answers = {}
            for name in reversed(arms) if repetition % 2 else arms:
                start_s = time.perf_counter()
                answers[name] = arms[name](batch)
                elapsed_s = time.perf_counter() - start_s
                tokens_per_s[name].append(sum(tokens for _, tokens in answers[name]) / elapsed_s)
            matches += [
                llm_answer == http_answer
                for llm_answer, http_answer in zip(answers["LLM"], answers["HTTP"], strict=True)
            ]
    return OfflineThroughput(tokens_per_s, matches.count(True), len(matches))


def _ask_llm(llm: LLM, conversations: Sequence[Conversation], max_tokens: int) -> Answers:
    params = [
        SamplingParams(temperature=0, max_tokens=max_tokens, extra_args={"cache_salt": uuid.uuid4().hex})
        for _ in conversations
    ]
    results = llm.chat(conversations, params, use_tqdm=False)
    return [(result.outputs[0].text, len(result.outputs[0].token_ids)) for result in results]


def _ask_server(url: str, conversations: Sequence[Conversation], max_tokens: int) -> Answers:
    """Send all requests at once and without streaming, which is the fastest way to use HTTP for a batch."""

    def ask(messages: Conversation) -> tuple[str, int]:
        body = {"messages": messages, "temperature": 0, "max_tokens": max_tokens, "cache_salt": uuid.uuid4().hex}
        answer = call(url, "/v1/chat/completions", body, _REQUEST_TIMEOUT_S)
        return answer["choices"][0]["message"]["content"] or "", answer["usage"]["completion_tokens"]

    pool = ThreadPoolExecutor(len(conversations))
    try:
        return list(pool.map(ask, conversations))
    finally:
        pool.shutdown(wait=False)  # after Ctrl-C, the requests end with the server
