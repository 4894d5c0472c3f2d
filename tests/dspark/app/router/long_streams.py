"""Seeded streams of completions, for tests that launch a cluster of the tiny pair and disturb it."""

import json
import time
from dataclasses import dataclass, field

import httpx

URL = "http://127.0.0.1:8000"
METRICS_PORT = 8404


@dataclass
class Completion:
    """One stream, as its client saw it. Times are those of `time.monotonic`."""

    max_tokens: int
    sent_at: float
    token_ids: list[int] = field(default_factory=list)
    error: str | None = "the stream has broken off"


def stream_completion(client, max_tokens, **fields):
    """Send one request, without any retry."""
    completion = Completion(max_tokens, time.monotonic())
    body = {"prompt": "Once upon a time", "max_tokens": max_tokens, "ignore_eos": True, "temperature": 1, "seed": 7}
    body |= {"stream": True, "return_token_ids": True, **fields}
    try:
        with client.stream("POST", f"{URL}/v1/completions", json=body) as answer:
            for line in answer.raise_for_status().iter_lines():
                if line == "data: [DONE]":
                    completion.error = None
                elif line.startswith('data: {"error"'):
                    completion.error = line
                    break
                elif line.startswith("data: "):
                    for choice in json.loads(line.removeprefix("data: "))["choices"]:
                        completion.token_ids += choice.get("token_ids") or []
    except httpx.HTTPError as error:
        completion.error = repr(error)
    return completion


def count_moves(client):
    """Return the number of moves so far, by their cause."""
    lines = client.get(f"http://127.0.0.1:{METRICS_PORT}/metrics").raise_for_status().text.splitlines()
    moves = [line for line in lines if line.startswith("dspark:router_streams_moved_total")]
    return {line.split('"')[1]: round(float(line.split()[-1])) for line in moves}


def list_busy_replicas(user):
    """Return the names of the running replicas that have last reported a running request."""
    return [
        name
        for name, replica in user.record()["replicas"].items()
        if replica["state"] == "running" and replica["engine"].get("load", {}).get("running")
    ]
