"""`dspark bench ranks` on a tiny pair: what it counts, not how quick it is."""

import signal
import subprocess
import sys
import time

import psutil
import pytest

from dspark.bench.peer_servers import RunningBenchServer
from dspark.bench.streamed_completions import TimedCompletion
from tests.benchmarks import ranks

pytestmark = pytest.mark.system


@pytest.mark.slow
def test_two_ranks_write_the_tokens_of_one_and_come_back_after_faults(packed_pair):
    arguments = ["--target", str(packed_pair.target), "--speculative-config", packed_pair.speculative()]
    result = ranks.run([*arguments, "--threads", "1"], 2, 2, 12, True, print)
    assert [result[name]["identical"] for name in ("greedy", "seeded")] == [2, 2]
    for fault in (result["killed"], result["stopped"]):
        assert fault["request_failed"] is False
        assert 0 < fault["error_s"] <= fault["unready_s"] < fault["ready_s"]
    assert "a rank stopped: no error" in ranks.as_table(result)
    assert "2 of 2" in ranks.as_table(result)


class Scripted(RunningBenchServer):
    """Answers with the tokens that `tokens` makes of a request."""

    def __init__(self, tokens):
        super().__init__("scripted")
        self.tokens = tokens

    def tokenize(self, question):
        return list(question.encode())

    def _answer(self, body):
        ids = self.tokens(body)
        return TimedCompletion(0.0, 0.4, len(body["prompt"]), body["max_tokens"], 0, (0.1, 0.3), token_ids=ids)


def test_ranks_compares_tokens_under_the_same_seed():
    one, group = Scripted(lambda body: (body.get("seed"),)), Scripted(lambda body: (body.get("seed") and 1,))
    result = ranks.compare([one, group], 3, 5, print)
    assert [result[name]["identical"] for name in ("greedy", "seeded")] == [3, 2]


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_a_benchmark_that_gets_a_signal_leaves_no_server(packed_pair, number):
    start = "import signal; signal.signal(signal.SIGHUP, signal.SIG_DFL); from dspark.cli import main; main()"
    command = [sys.executable, "-c", start, "bench", "ranks", "--", "--target", packed_pair.target]
    with subprocess.Popen([*command, "--speculative-config", packed_pair.speculative()]) as process:
        while not (servers := psutil.Process(process.pid).children()):
            assert process.poll() is None
            time.sleep(0.02)
        process.send_signal(number)
    left = [server for server in servers if server.is_running()]
    for server in left:
        server.kill()
    assert (process.returncode, left) == (128 + number, [])
