"""Clients that stream greedy chats through any of the three APIs, and record how each request went."""

import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass

import httpx

APIS = ("chat/completions", "responses", "messages")


@dataclass
class Outcome:
    """One request, as its client saw it. Times are those of `time.monotonic`."""

    sent_at: float
    api: str
    headers_at: float | None = None
    first_text_at: float | None = None
    ended_at: float = 0.0
    longest_pause_s: float = 0.0
    """The longest wait for an event."""
    text: str = ""
    is_complete: bool = False
    """Whether the stream ended with its API's closing event."""
    is_wrong: bool = False
    last_words: str = ""
    """The last event or the HTTP error, which tells why a request has failed."""


def _body(api, system, messages, max_tokens):
    body = {"stream": True, "temperature": 0, "ignore_eos": True}
    if api == "responses":
        return body | {"instructions": system, "input": messages, "max_output_tokens": max_tokens}
    if api == "messages":
        return body | {"system": system, "messages": messages, "max_tokens": max_tokens}
    return body | {"messages": [{"role": "system", "content": system}, *messages], "max_tokens": max_tokens}


def _read_event(event, outcome):
    kind = event.get("type")
    if kind == "response.output_text.delta":
        outcome.text += event["delta"]
    elif kind == "content_block_delta":
        outcome.text += event["delta"]["text"]
    elif kind in ("response.completed", "response.incomplete", "message_stop"):
        outcome.is_complete = True
    for choice in event.get("choices", ()):
        outcome.text += choice["delta"].get("content") or ""
        outcome.is_complete = outcome.is_complete or choice.get("finish_reason") is not None
    if outcome.text and outcome.first_text_at is None:
        outcome.first_text_at = time.monotonic()


def stream_chat(client, url, api, messages, max_tokens, system="Be brief."):
    """Send one request, without any retry, and return its outcome."""
    outcome = Outcome(time.monotonic(), api)
    try:
        with client.stream("POST", f"{url}/v1/{api}", json=_body(api, system, messages, max_tokens)) as answer:
            answer.raise_for_status()
            outcome.headers_at = time.monotonic()
            last_event_at = outcome.sent_at
            for line in answer.iter_lines():
                if line.startswith("data: {"):
                    outcome.longest_pause_s = max(outcome.longest_pause_s, time.monotonic() - last_event_at)
                    last_event_at = time.monotonic()
                    outcome.last_words = line
                    _read_event(json.loads(line.removeprefix("data: ")), outcome)
    except httpx.HTTPError as error:
        outcome.last_words = repr(error)
        outcome.is_complete = False
    outcome.ended_at = time.monotonic()
    return outcome


@contextmanager
def repeating(senders):
    """Call each sender again and again in a thread of its own during the block. Yield the list of their outcomes."""
    outcomes = []
    is_over = threading.Event()

    def repeat(send):
        while not is_over.wait(0.02):
            outcomes.append(send())

    with ThreadPoolExecutor(len(senders)) as threads:
        futures = [threads.submit(repeat, send) for send in senders]
        try:
            yield outcomes
        finally:
            is_over.set()
    for future in futures:
        future.result()
