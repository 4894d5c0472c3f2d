"""Measures a cluster behind its router, and disturbs it: `python -m tests.dspark.app.router.scenario [PART ...]`.

Each part launches real processes in a private network namespace, and prints its rows of the table.

- `affinity` counts the tokens that interleaved chats cost on two replicas and on one.
- `chaos` upgrades, scales and kills under load. It fails if a token is wrong, or if a request fails or is cut
  at any other time than when the router itself is killed.
"""

import argparse
import os
import random
import re
import statistics
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import httpx
import yaml

from dspark.app.launcher import state
from tests.dspark.app.launcher.conftest import PATIENCE_S, PATIENT, SECRET, User
from tests.dspark.app.router.routers import private_network
from tests.dspark.app.router.traffic import APIS, repeating, stream_chat
from tests.support.processes import wait_until

URL = "http://127.0.0.1:8000"
TOPICS = ["tides", "bread", "chess", "bees", "glass", "jazz", "maps", "salt", "trains", "owls", "paper", "volcanoes"]
SYSTEM_PROMPT = (
    "You are a patient teacher. Answer in plain words, give an example, and say so when you are unsure. " * 5
)
TURNS = 6
MIN_REQUESTS = 1000
LONG_STREAM_S = 60
SPEED_PROBE_TOKENS = 500


class Operator(User):
    """Edits the cluster file, and runs `dspark` on it."""

    def __init__(self, home, model_fields, client):
        super().__init__(home, pair=None)
        self.model_fields = model_fields
        self.client = client

    def write(self, workers=0, **group):
        fields = {
            "threads": 1,
            "max_context": 8192,
            "deadlines": PATIENT | {"stop_s": 900},
            "secrets": {"api_key_file": str(self.secret)},
            "router": {"port": 8000},
            "groups": {"main": group},
            "workers": {"pool": {"replicas": workers}} if workers else {},
        }
        (self.home / "test.yaml").write_text(yaml.safe_dump(self.model_fields | fields))
        return self.home / "test.yaml"

    def apply(self, **settings):
        command = [sys.executable, "-m", "dspark.cli", "apply", self.write(**settings)]
        return subprocess.run(command, stdout=sys.stderr).returncode

    @contextmanager
    def cluster(self, **settings):
        launcher = self.start(self.write(**settings))
        try:
            yield self.await_ready(launcher)
        finally:
            if launcher.poll() is None:
                launcher.terminate()
            launcher.wait()

    def read_counter(self, name, backends=(0, 1)):
        """Return a counter of each replica, summed over its labels."""
        pages = [
            self.client.get(f"{URL}/metrics?replica={backend_id}").raise_for_status().text for backend_id in backends
        ]
        return [sum(map(float, re.findall(rf"^dspark:{name}_total\S* (\S+)", page, re.M))) for page in pages]


def report(figure, value):
    print(f"| {figure} | {value} |", flush=True)


def summarise(values):
    low, median, high = statistics.quantiles(values)
    return f"{median:.2f} (quartiles {low:.2f} and {high:.2f})"


def user_message(text):
    return {"role": "user", "content": text}


def run_chats(operator, url, api, rng):
    """Run the chats, four requests at a time. Return the prompt tokens computed, and each replica's requests."""
    system = f"Lesson {rng.randrange(100_000, 1_000_000)}. {SYSTEM_PROMPT}"  # no earlier run has cached it
    chats = {topic: [] for topic in TOPICS}

    def take_turn(topic):
        history = chats[topic]
        history.append(user_message(f"On {topic}: tell me fact number {len(history) // 2 + 1}, and why it matters."))
        outcome = stream_chat(operator.client, url, api, history, 16, system)
        assert outcome.is_complete
        history.append({"role": "assistant", "content": outcome.text})

    def computed_tokens():
        return sum(operator.read_counter("prefix_cache_queries")) - sum(operator.read_counter("prefix_cache_hits"))

    tokens_before = computed_tokens()
    requests_before = operator.read_counter("request_success")
    with ThreadPoolExecutor(4) as clients:
        for _ in range(TURNS):
            list(clients.map(take_turn, rng.sample(TOPICS, len(TOPICS))))
    requests = zip(operator.read_counter("request_success"), requests_before, strict=True)
    return computed_tokens() - tokens_before, [after - before for after, before in requests]


def affinity(operator, options, rng):
    with operator.cluster(replicas=2):
        for api in APIS:
            on_one, _ = run_chats(operator, operator.replica("main-0")["url"], api, rng)
            on_two, requests = run_chats(operator, URL, api, rng)
            ratio = f"{on_two / on_one:.2f} ({on_two:.0f} / {on_one:.0f})"
            report(f"/v1/{api}: prompt tokens computed, two replicas over one", ratio)
            report(f"/v1/{api}: the busier replica's share of the requests", f"{max(requests) / sum(requests):.0%}")


def make_sender(client, topics, max_tokens, rng):
    """Fetch the undisturbed answers now, and return a function that asks for one again and compares it."""
    chats = [[user_message(f"Write about {topic}.")] for topic in topics]
    references = [(messages, stream_chat(client, URL, APIS[0], messages, max_tokens)) for messages in chats]
    assert all(reference.is_complete and reference.text for _, reference in references)

    def send():
        messages, reference = rng.choice(references)
        outcome = stream_chat(client, URL, rng.choice(APIS), messages, max_tokens)
        expected = reference.text if outcome.is_complete else reference.text[: len(outcome.text)]
        outcome.is_wrong = outcome.text != expected
        return outcome

    return send


def choose_long_tokens(client, max_tokens):
    """Return the length of an answer that takes an idle replica about `LONG_STREAM_S`, or `max_tokens` if that is less.

    A draining replica waits for its streams. With a fixed length, they would outlast its deadline on a slow machine.
    """
    probe = stream_chat(client, URL, APIS[0], [user_message("Write about time.")], SPEED_PROBE_TOKENS)
    assert probe.is_complete
    tokens_per_s = SPEED_PROBE_TOKENS / (probe.ended_at - probe.first_text_at)
    return min(max_tokens, round(tokens_per_s * LONG_STREAM_S))


def count_running_requests(operator, role):
    page = operator.client.get(f"{operator.replica(role)['url']}/metrics").raise_for_status().text
    return float(re.search(r"^dspark:num_requests_running\S* (\S+)", page, re.M)[1])


def kill_under_load(operator, role, senders):
    """Kill a role while `main-0` streams, and wait until it is back. Return all outcomes, and the failed ones."""
    with repeating(senders) as outcomes:
        wait_until(lambda: len(outcomes) >= 30, PATIENCE_S)
        wait_until(lambda: count_running_requests(operator, "main-0") >= 2, PATIENCE_S)
        operator.process(role).kill()
        operator.await_restart(1, role)
        back_at = time.monotonic()
        wait_until(lambda: sum(outcome.sent_at > back_at for outcome in outcomes) >= 30, PATIENCE_S)
    failed = [outcome for outcome in outcomes if not outcome.is_complete]
    assert all(outcome.sent_at < back_at for outcome in failed)
    return outcomes, failed


def chaos(operator, options, rng):
    with operator.cluster(replicas=2):  # the references come from a cluster without drafts
        short = make_sender(operator.client, TOPICS, 16, rng)
        # A short answer spends so much of its time in prefill that a kill may find none that has begun.
        medium = make_sender(operator.client, TOPICS, 64, rng)
        long_tokens = choose_long_tokens(operator.client, options.long_tokens)
        report("tokens of a long stream", long_tokens)
        long = make_sender(operator.client, TOPICS[:1], long_tokens, rng)
    with operator.cluster(replicas=2, workers=1):
        around_replica, lost_with_replica = kill_under_load(operator, "main-0", [medium] * 6)
        moves = state.ClusterFolder("test").log("router").read_text().count(" has moved")
        counts = f"{len(lost_with_replica)} of {len(around_replica)}, and {moves} streams have moved"
        report("failed or cut requests when a replica is killed", counts)
        assert moves > 0, "the killed replica had no open stream"
        around_router, failed = kill_under_load(operator, "router", [short] * 6)
        outage_s = max(one.ended_at for one in failed) - min(one.ended_at for one in failed)
        report("outage when the router is killed", f"{outage_s:.1f} s")

        with repeating([short] * 6) as around_rollback:
            assert operator.apply(replicas=2, workers=1, env={"DSPARK_SHUTDOWN_TIMEOUT": "ends the start"}) != 0
        with repeating([long] * 4 + [short] * 6) as outcomes:
            for replicas, workers in ((2, 1), (3, 2), (1, 1)):
                assert operator.apply(replicas=replicas, workers=workers, slots=12) == 0
            during_changes = list(outcomes)
            wait_until(lambda: len(outcomes) >= MIN_REQUESTS, 1800)
        (accepted_drafts,) = operator.read_counter("spec_decode_num_accepted_tokens", backends=[0])

    lost_in_rollback = [outcome for outcome in around_rollback if not outcome.is_complete]
    report("failed requests in a rollout that is taken back", f"{len(lost_in_rollback)} of {len(around_rollback)}")
    lost = [outcome for outcome in outcomes if not outcome.is_complete]
    long_streams = [outcome for outcome in during_changes if outcome.ended_at - outcome.sent_at > LONG_STREAM_S]
    counts = f"{len(lost)} of {len(outcomes)}, with {len(long_streams)} streams over {LONG_STREAM_S} s"
    report("failed or cut requests in an upgrade, and scaling from 2 to 3 to 1 replicas", counts)
    wrong = [one for one in (*around_replica, *around_router, *around_rollback, *outcomes) if one.is_wrong]
    report("answers with a wrong token", f"{len(wrong)} (the last replica has accepted {accepted_drafts:.0f} drafts)")
    assert lost_with_replica + lost_in_rollback + lost + wrong == []
    assert accepted_drafts > 0
    assert long_streams, "this machine is too fast: give a larger --target"


def main():
    parts = {part.__name__: part for part in (affinity, chaos)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", default=list(parts), metavar="PART")
    parser.add_argument("--target", default="embedded", help="a model that is on this machine already")
    parser.add_argument("--quantization", default="none")
    parser.add_argument("--long-tokens", type=int, default=7000, help="the greatest length of the long streams")
    options = parser.parse_args()
    if unknown := set(options.parts) - set(parts):
        parser.error(f"no part is named {unknown.pop()}")
    with (
        private_network(),
        tempfile.TemporaryDirectory() as home,
        httpx.Client(headers={"Authorization": f"Bearer {SECRET}"}, timeout=600, trust_env=False) as client,
    ):
        os.environ.update(XDG_STATE_HOME=home, HF_HUB_OFFLINE="1")
        operator = Operator(Path(home), {"target": options.target, "quantization": options.quantization}, client)
        for name in options.parts:
            parts[name](operator, options, random.Random(0))


if __name__ == "__main__":
    main()
