"""The peers' servers, and what the runner does with one that cannot be compared. A mock takes llama-server's place."""

import json
import subprocess
import sys

import pytest

from dspark.bench.cases import BenchCase, BenchPrompts
from dspark.bench.peer_servers import ComparedCapacity
from dspark.bench.runner import BenchArm, BenchRunner
from dspark.bench.streamed_completions import _read
from dspark.errors import UserError
from tests.benchmarks.llama_servers import IK, LLAMA, LlamaServer, Peer, find_program
from tests.support.process_status import peak_rss_kib, process_state, rss_kib
from tests.support.stand_in_peer import stand_in

pytestmark = pytest.mark.system

CAPACITY = ComparedCapacity(2, 128)
PROMPTS = BenchPrompts(lambda text: list(text.encode()), ["hello there", "and you"], 6, ignore_eos=True)


@pytest.fixture
def create_server(tmp_path):
    (tmp_path / "tiny.gguf").write_bytes(b"GGUF")
    program = str(stand_in(tmp_path))
    return lambda *arguments: LlamaServer(
        Peer(IK, program, arguments), tmp_path / "tiny.gguf", 1, CAPACITY, is_tuned=True
    )


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--die-at", "3"], r"(?s)tiny.gguf ended with 3 while it answered.*out of memory, say"),
        (["--short"], r"wrote 5, where \d+ and 6 were asked for"),
        (["--cached"], "took 5 prompt tokens from a cache"),
        (["--no-such-option"], r"(?s)tiny.gguf ended at start.*unrecognized arguments"),
    ],
)
def test_a_peer_that_cannot_be_compared_fails_and_ends(create_server, arguments, message):
    server = create_server(*arguments)

    def measure():
        with BenchRunner(print) as runner:
            runner.start(server)
            runner.measure(BenchCase("chat", 1), [BenchArm("peer", server)], PROMPTS, 2)

    with pytest.raises(UserError, match=message):
        measure()
    assert process_state(server.child.pid) == ""


@pytest.mark.expensive
def test_a_spinning_peer_is_seen(create_server):
    arms = [BenchArm("quiet", create_server()), BenchArm("spinning", create_server("--spin"))]
    arms[1].server.name = "spinning"
    with BenchRunner(print) as runner:
        runner.start(*(arm.server for arm in arms))
        runner.measure(BenchCase("chat", 1), arms, PROMPTS, 50)
    idle_cores = runner.record.shared_keys()["idle_cores"]
    assert idle_cores["spinning"] > idle_cores[arms[0].server.name]


def test_a_program_that_is_missing_or_broken_is_named(tmp_path):
    with pytest.raises(UserError, match=r"--llama-server .*no program there"):
        find_program(LLAMA, str(tmp_path / "llama-server"))
    broken = tmp_path / "broken"
    broken.write_bytes(b"\x7fELF?")
    broken.chmod(0o755)
    with pytest.raises(UserError, match=r"tiny.gguf cannot be started: "):
        LlamaServer(Peer(LLAMA, str(broken)), tmp_path / "tiny.gguf", 1, CAPACITY).start()


def test_the_peak_of_memory_outlasts_the_memory() -> None:
    program = "b'x' * (64 << 20) if input() else 0; print(flush=True); input()"
    with subprocess.Popen([sys.executable, "-c", program], stdin=-1, stdout=-1, bufsize=0) as child:
        child.stdin.write(b"go\n")
        child.stdout.readline()
        assert peak_rss_kib(child.pid) > rss_kib(child.pid) + 50_000
        child.stdin.write(b"\n")
    assert peak_rss_kib(child.pid) == 0


def test_the_first_token_is_no_keepalive_and_no_half_event() -> None:
    usage = {"prompt_tokens": 3, "completion_tokens": 2}
    choices = ({"text": text, "finish_reason": None, "dspark": {"token_ids": [ord(text)]}} for text in "ab")
    first, last = ({"choices": [choice], "usage": None} for choice in choices)
    events = [f"data: {json.dumps(event)}\n\n".encode() for event in (first, last, {"choices": [], "usage": usage})]
    pieces = [b": keepalive\n\n", events[0][:9], events[0][9:], events[1] + events[2], b"data: [DONE]\n\n"]
    answer = _read(10.0, [(11.0 + at, piece) for at, piece in enumerate(pieces)])
    assert (answer.ttft_s, answer.total_s, answer.token_ids) == (3.0, 5.0, (97, 98))
    assert (answer.prompt_tokens, answer.completion_tokens, answer.cached_tokens) == (3, 2, 0)
