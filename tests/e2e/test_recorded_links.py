"""Whoever records the link of a remote worker, of two ranks or of two stages reads nothing of a request.

Each test first shows that its search finds the request on a private network, where the link is in the clear.
"""

import zlib
from contextlib import ExitStack, closing

import httpx
import numpy as np
import pytest

from dspark.app.serving.local_worker import READY_PREFIX, free_port
from dspark_proto.transports.endpoint import parse_address
from tests.conftest import worker_arguments
from tests.dspark.parallel.threads import needs_native
from tests.support.forwarder import Forwarder
from tests.support.processes import child
from tests.support.proxy_faults import write_secret

pytestmark = [pytest.mark.system, needs_native]

PROMPT = list(range(40, 120))
SPELLINGS = (np.array(PROMPT[8:16], "<i4").tobytes(), np.array(PROMPT[8:16], "<i8").tobytes(), bytes(PROMPT[8:16]))
"""Some of the prompt's ids as int32, as int64, and in a list of msgpack."""


def verifier_arguments(pair, depth):
    options = ["--target", str(pair.target), "--threads", "1", "--slots", "2", "--max-context", "256", "--port", "0"]
    return ["spark", *options, "--speculative-config", pair.speculative(depth)]


def ask(verifier):
    body = {"prompt": PROMPT, "max_tokens": 16, "temperature": 0, "ignore_eos": True}
    url = verifier.wait_for(r"ready: (http\S+)")
    return httpx.post(f"{url}/v1/completions", json=body, timeout=120).raise_for_status().json()


def record_worker(stack, pair, scheme, protection):
    worker = stack.enter_context(
        child("worker", *worker_arguments(pair, listen=f"{scheme}://127.0.0.1:0"), *protection)
    )
    forwarder = stack.enter_context(closing(Forwarder(parse_address(worker.wait_for(f"{READY_PREFIX}(.*)")).port)))
    words = ["--worker", f"{scheme}://127.0.0.1:{forwarder.port}", "--fixed-depth", "--draft-deadline-ms", "60000"]
    answer = ask(stack.enter_context(child(*verifier_arguments(pair, 3), *words, *protection)))
    assert answer["speculation"]["verified"] > 0
    return answer, forwarder


def record_nodes(stack, pair, layout, protection):
    port = free_port()
    forwarder = stack.enter_context(closing(Forwarder(port)))
    words = [*verifier_arguments(pair, 0), "--nnodes", "2", "--master-addr", "127.0.0.1", layout, *protection]
    words += ["--step-deadline-s", "120"]
    stack.enter_context(child(*words, "--node-rank", "1", "--master-port", str(forwarder.port)))
    return ask(stack.enter_context(child(*words, "--master-port", str(port)))), forwarder


def tensor_samples(forwarder):
    """Return pieces of a recording that look random, as taps and hidden states do and no header does."""
    longest = bytes(max([*forwarder.upstream, *forwarder.downstream], key=len))
    pieces = (longest[start : start + 32] for start in range(len(longest) // 4, len(longest), 256))
    return [piece for piece in pieces if len(set(piece)) > 16]


@pytest.mark.parametrize(
    ("record", "variant"),
    [
        (record_worker, "tcp"),
        (record_worker, "plain+tcp"),
        (record_nodes, "--distributed-backend=tcp"),
        (record_nodes, "--pipeline-parallel-size=2"),
    ],
    ids=["zeromq worker", "tcp worker", "two ranks", "two stages"],
)
def test_a_recording_shows_no_token_id_and_no_hidden_state(packed_pair, tmp_path, record, variant):
    secret = ["--secret-file", str(write_secret(tmp_path))]
    with ExitStack() as stack:
        clear_answer, clear = record(stack, packed_pair, variant, [*secret, "--private-network"])
    assert any(spelling in clear.recorded for spelling in SPELLINGS)
    samples = tensor_samples(clear)
    assert samples

    with ExitStack() as stack:
        answer, encrypted = record(stack, packed_pair, variant, secret)
    recorded = encrypted.recorded
    assert answer["choices"] == clear_answer["choices"]
    assert [piece for piece in (*SPELLINGS, *samples) if piece in recorded] == []
    assert len(zlib.compress(recorded)) > 0.85 * len(recorded), "more than the headers of the records has a structure"
