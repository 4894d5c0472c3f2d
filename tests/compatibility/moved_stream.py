"""A stream that one release has begun and another continues, as in a rollout. This module plays the router."""

import json
import os
import re
from contextlib import contextmanager
from unittest.mock import patch

import httpx

from tests.compatibility.record_wire import ROOT, started

SECRET = "made for this recording alone"
BODY = json.dumps({"prompt": "hello", "max_tokens": 12, "ignore_eos": True, "temperature": 0, "stream": True})
RECORDED_ENTRIES = 4
"""The first replica is lost after this many entries of its journal."""


@contextmanager
def _replica(target):
    options = ("--port", "0", "--threads", "1", "--dtype", "fp32", "--num-speculative-tokens", "0")
    headers = {"content-type": "application/json", "x-dspark-relay": SECRET}
    with (
        patch.dict(os.environ, DSPARK_RELAY_SECRET=SECRET),
        started(ROOT, "serve", target, *options) as url,
        httpx.Client(base_url=url, headers=headers, timeout=120, trust_env=False) as client,
    ):
        yield client


def _summarise(frames):
    events = [json.loads(event) for event in re.findall(r"^data: (\{.*)", frames, re.M)]
    text = "".join(choice["text"] for event in events for choice in event["choices"])
    return {"ids": sorted({event["id"] for event in events}), "text": text}


def begin(target):
    """Return the first entries of a stream's journal, and what its client has got after them."""
    with _replica(target) as client:
        answer = client.post("/v1/completions", content=BODY).raise_for_status()
    entries = list(re.finditer(r"^:(.+)\n", answer.text, re.M))[:RECORDED_ENTRIES]
    journal = "".join(f"{entry[1]}\n" for entry in entries)
    return {"journal": journal, "rest": _summarise(answer.text[entries[-1].end() :])}


def resume(target, journal):
    """Return what a client gets from today's replica after this journal."""
    headers = {"x-dspark-relay-journal-bytes": str(len(journal.encode()))}
    with _replica(target) as client:
        answer = client.post("/v1/completions", content=BODY + journal, headers=headers).raise_for_status()
    return _summarise(answer.text)
