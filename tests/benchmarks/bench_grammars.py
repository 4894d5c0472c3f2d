"""Compares structured output and tool calls with another build of dspark, and what a slow grammar costs other streams.

`python -m tests.benchmarks.bench_grammars OTHER` takes another checkout, environment or `dspark` executable. Both
builds serve at once, and get the same greedy requests in alternating order. Each measurement repeats for
`--seconds`, and each TTFT for a quarter of that. Further options go to both servers.

- Speed is the tokens per second of whole requests. The calls choose among 20 tools, which the prefix cache holds.
- The TTFT is that of a grammar which the server has compiled before. The prompt is cut to 32 tokens, so that the
  figure shows the preparation and not the prefill.
- The last figure is a plain stream's rate beside two requests with one schema, of which one has slow masks. It is given
  as a share of its rate beside two requests without a grammar, and of its rate alone.
"""

import argparse
import statistics
import sys
import threading
import time
from contextlib import ExitStack, contextmanager
from itertools import count, cycle, islice
from pathlib import Path

from dspark.bench.against import other_build
from dspark.bench.json_prompts import SCHEMA_BY_QUESTION, SCHEMAS
from dspark.bench.peer_servers import ComparedCapacity, DsparkServer
from dspark.bench.record import pooled, pooled_ratio
from dspark.bench.runner import BenchRunner
from dspark.bench.streamed_completions import call
from dspark.process import http_client
from dspark.startup.settings.common import DEFAULT_SPECULATIVE

STREAM_COUNTS = (1, 8)
TOOL_COUNTS = (20, 200)
CONTEXT_TOKENS = 4096
ANSWER_TOKENS = 64
MIN_REPETITIONS = 2
SLOW_STRING = {"type": "string", "pattern": "e.{0,40}#", "maxLength": 1000}
SHARED_SCHEMA = {"anyOf": [{"type": "array", "items": SLOW_STRING, "minItems": 1}, {"type": "string"}]}
WORDS = (" the", " tree", " we", " seen", " a", " of", " there")


def make_tools(tool_count):
    """Return tools of which no two have the same parameters."""
    tools = []
    for index, schema in enumerate(islice(cycle(SCHEMAS), tool_count)):
        properties = schema["properties"] | {"rank": {"type": "integer", "minimum": 0, "maximum": index + 1}}
        function = {"name": f"record_{index}", "parameters": schema | {"properties": properties}}
        tools.append({"type": "function", "function": function})
    return tools


def chat_body(question, **fields):
    return {"messages": [{"role": "user", "content": question}], "temperature": 0, "max_tokens": ANSWER_TOKENS} | fields


def json_body(question):
    return chat_body(question, structured_outputs={"json": SCHEMA_BY_QUESTION[question]})


def call_body(question, tool_count=None):
    tools = make_tools(tool_count or TOOL_COUNTS[0])
    return chat_body(question, tools=tools, tool_choice="required", parallel_tool_calls=False, cache_salt="tools")


def ask_all(server, bodies, streams=1):
    """Return the seconds that the requests take together, and their answers."""
    seconds, answers, failures = server.ask(bodies, streams)
    if failures:
        raise server.failed(failures[0])
    return seconds, answers


def repeat_in_turns(servers, seconds, measure):
    """Return each server's results of `measure(server, repetition)`."""
    results = {server: [] for server in servers}
    end_s = time.monotonic() + seconds
    for repetition in count():
        if repetition >= MIN_REPETITIONS and time.monotonic() > end_s:
            return list(results.values())
        for server in servers[:: 1 if repetition % 2 else -1]:
            results[server].append(measure(server, repetition))


def compare_speed(servers, seconds, name, make_body, streams):
    questions = list(SCHEMA_BY_QUESTION)

    def measure(server, repetition):
        bodies = [make_body(questions[(repetition * streams + index) % len(questions)]) for index in range(streams)]
        elapsed_s, answers = ask_all(server, bodies, streams)
        return sum(answer.completion_tokens for answer in answers), elapsed_s

    for server in servers:  # this compiles the grammars, and fills the prefix cache
        ask_all(server, [make_body(question) | {"max_tokens": 2} for question in questions[: len(SCHEMAS)]], streams)
    this, other = repeat_in_turns(servers, seconds, measure)
    ratio, error = pooled_ratio(this, other)
    print(
        f"{name}, {streams} at once: this {pooled(this):.1f} and other {pooled(other):.1f} tokens/s, "
        f"ratio {ratio:.3f} +- {error:.3f}, {len(this)} repetitions"
    )


def compare_ttft(servers, seconds, tool_count):
    body = call_body("Hi", tool_count) | {"max_tokens": 1, "truncate_prompt_tokens": 32}

    def measure(server, _):
        return 1000 * ask_all(server, [body])[1][0].ttft_s

    for server in servers:
        measure(server, 0)
    this, other = map(statistics.median, repeat_in_turns(servers, seconds, measure))
    print(f"TTFT with {tool_count} tools: this {this:.1f} and other {other:.1f} ms, difference {this - other:+.1f} ms")


def endless_body(server, opening, **fields):
    """Return a completion that begins with the token `opening` if its grammar says so, and then writes `WORDS`."""
    first, *words = (call(server.url, "/tokenize", {"prompt": text})["tokens"][-1] for text in (opening, *WORDS))
    bias = {first: -30} | dict.fromkeys(words, 30)
    sampling = {"temperature": 2, "seed": 1, "top_p": 1, "allowed_token_ids": [first, *words], "logit_bias": bias}
    return {"prompt": "Hi", "max_tokens": CONTEXT_TOKENS // 2, "stream": True} | sampling | fields


@contextmanager
def stream_in_background(server, body):
    """Keep a request running during the block, which begins once the request is well into its answer."""
    has_begun = threading.Event()
    is_over = threading.Event()

    def read():
        while not is_over.is_set():
            with http_client.request(f"{server.url}/v1/completions", body, timeout_s=60) as response:
                assert response.status == 200, response.read()
                for line_number, _ in enumerate(response):
                    if line_number > 16:
                        has_begun.set()
                    if is_over.is_set():
                        break

    thread = threading.Thread(target=read, daemon=True)
    thread.start()
    try:
        if not has_begun.wait(60):
            raise server.failed("a request in the background has not begun")
        yield
    finally:
        is_over.set()
        thread.join()


def measure_rate_beside(server, neighbours):
    """Return a plain stream's tokens per second while the requests `neighbours` run."""
    body = {"prompt": "Once upon a time", "max_tokens": ANSWER_TOKENS, "ignore_eos": True, "temperature": 0}
    with ExitStack() as stack:
        for neighbour in neighbours:
            stack.enter_context(stream_in_background(server, neighbour))
        [answer] = ask_all(server, [body | {"dspark_speculate": False}])[1]
    return (answer.completion_tokens - 1) / (answer.total_s - answer.ttft_s)


def compare_slow_grammar(servers, seconds):
    def measure(server, _):
        schema = {"structured_outputs": {"json": SHARED_SCHEMA}}
        constrained = [endless_body(server, opening, **schema) for opening in ('["', '"')]
        plain = [endless_body(server, '"')] * 2
        return [measure_rate_beside(server, neighbours) for neighbours in ([], plain, constrained)]

    for name, rates in zip(("this", "other"), repeat_in_turns(servers, seconds, measure), strict=True):
        alone, beside_plain, beside_slow = map(statistics.median, zip(*rates, strict=True))
        print(
            f"beside a slow grammar, {name}: {beside_slow:.1f} tokens/s, {beside_slow / beside_plain:.0%} of the rate "
            f"beside plain requests, {beside_slow / alone:.0%} of the rate alone"
        )


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("other", type=Path)
    parser.add_argument("--target", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--speculative-config", default=DEFAULT_SPECULATIVE)
    parser.add_argument("--seconds", type=float, default=15)
    options, server_options = parser.parse_known_args()
    # The timed stream needs a slot beside its two endless neighbours.
    capacity = ComparedCapacity(max(3, *STREAM_COUNTS), CONTEXT_TOKENS)
    served = (options.target, options.speculative_config, capacity, ["--enable-prefix-caching", *server_options])
    servers = [
        DsparkServer("this build", *served),
        DsparkServer("the other build", *served, other_build(options.other)),
    ]
    with BenchRunner(lambda line: print(line, file=sys.stderr)) as runner:
        runner.start(*servers)
        for name, make_body in (("structured output", json_body), ("tool calls", call_body)):
            for streams in STREAM_COUNTS:
                compare_speed(servers, options.seconds, name, make_body, streams)
        for tool_count in TOOL_COUNTS:
            compare_ttft(servers, options.seconds / 4, tool_count)
        compare_slow_grammar(servers, options.seconds)


if __name__ == "__main__":
    main()
