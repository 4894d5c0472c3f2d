"""One evening in miniature: three unequal guests come, go and freeze twenty times, while three chats grow.

Run it with `-s` to see the prompt tokens that were computed, beside those of one machine.
"""

import signal
import time
from collections import defaultdict
from contextlib import ExitStack
from random import Random

import pytest

from dspark.random_models.tiny_pair import write_drafter, write_target
from tests.e2e import household as households
from tests.e2e.household import DEADLINE_S, Household
from tests.lab.two_hosts import NoNamespacesError, TwoHosts

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1500)]

MEMORY_BYTES = {"ann": 8 << 30, "bob": 1 << 30, "cy": 400 << 20}
FIRST_MESSAGE_TOKENS = (4000, 1200, 400)
MESSAGE_TOKENS = 30
EVENING = [
    ("joins", "ann"),
    ("joins", "bob"),
    ("sleeps for a minute", "ann"),
    ("leaves", "ann"),
    ("joins", "cy"),
    ("leaves", "bob"),
    ("leaves", "cy"),
    ("joins", "bob"),
    ("joins", "ann"),
    ("joins", "cy"),
    ("sleeps briefly", "cy"),
    ("leaves during an answer", "bob"),
    ("freezes during an answer", "cy"),
    ("wakes", "cy"),
    ("leaves", "ann"),
    ("joins", "bob"),
    ("leaves during an answer", "cy"),
    ("joins", "ann"),
    ("leaves", "bob"),
    ("leaves", "ann"),
]
SLEEP_S = {"sleeps for a minute": 60, "sleeps briefly": 15}
COUNTING = """
COUNTS_FILE = %r
from dspark_spark.engine.engine import Engine
verify = Engine._verify
def count_and_verify(engine):
    with open(COUNTS_FILE, "a") as file:
        print(sum(chunk for _, chunk in engine.current_step.batch.prefilling), file=file)
    return verify(engine)
Engine._verify = count_and_verify
"""
"""Makes a server write down the prompt tokens of each forward pass, also of one that fails."""


class Chats:
    """Three chats with one server. Their messages are the same on every evening."""

    def __init__(self, household, counts_file):
        self.texts = [[] for _ in FIRST_MESSAGE_TOKENS]
        self._household = household
        self._counts_file = counts_file
        self._random = Random(0)
        counts_file.write_text("")

    @property
    def computed_tokens(self):
        return sum(map(int, self._counts_file.read_text().split()))

    def take_turn(self, index):
        """Send a chat's next message, and return the share of its earlier tokens that was computed again."""
        text = self.texts[index]
        known_tokens = len(text)
        new_tokens = MESSAGE_TOKENS if text else FIRST_MESSAGE_TOKENS[index]
        text += self._random.choices(range(5, 200), k=new_tokens)
        computed_before = self.computed_tokens
        response = self._household.http.post("/v1/completions", json=self._ask(text, index))
        text += response.json()["choices"][0]["token_ids"]
        return (self.computed_tokens - computed_before - new_tokens) / max(1, known_tokens)

    def streaming(self):
        """Keep a long answer to the first chat under way during the block. The yielded list then gets its text."""
        return self._household.streaming([self._ask([*self.texts[0], 5], 0) | {"max_tokens": 200}])

    def _ask(self, prompt, index):
        sampling = {"temperature": 0.8, "seed": 7} if index == 1 else {"temperature": 0}
        return {"prompt": prompt, "max_tokens": 12, "ignore_eos": True, "return_token_ids": True} | sampling


def act(household, present, action, name):
    """Let a guest do something, and wait until exactly the guests that are then `present` compute."""
    if action == "joins":
        household.join(name, memory_bytes=MEMORY_BYTES[name])
        present.add(name)
    elif action == "wakes":
        household.signal(name, signal.SIGCONT)
        present.add(name)
    elif action in SLEEP_S:
        household.signal(name, signal.SIGSTOP)
        time.sleep(SLEEP_S[action])
        household.signal(name, signal.SIGCONT)
    elif action == "freezes during an answer":
        household.signal(name, signal.SIGSTOP)
        present.remove(name)
    else:
        household.guests[name].stop(DEADLINE_S)
        present.remove(name)
    household.wait_for_stages(*present)


def spend_evening(household, counts_file, has_guests):
    """Return all texts, the computed prompt tokens, and the shares of the long chat that each action has cost."""
    chats = Chats(household, counts_file)
    for index in range(len(chats.texts)):
        chats.take_turn(index)
    present = set()
    streams = []
    shares = defaultdict(list)
    for action, name in EVENING:
        computed_before = chats.computed_tokens
        with ExitStack() as stack:
            if action.endswith("during an answer"):
                streams.append(stack.enter_context(chats.streaming()))
            if has_guests:
                act(household, present, action, name)
        share = (chats.computed_tokens - computed_before) / len(chats.texts[0])
        shares[action].append(share + chats.take_turn(0))
        for index in range(1, len(chats.texts)):
            chats.take_turn(index)
        if has_guests:
            print(f"{name} {action}: {shares[action][-1]:.2%} again, {chats.computed_tokens} tokens so far", flush=True)
    return [*chats.texts, *streams], chats.computed_tokens, shares


def test_chats_keep_their_text_and_their_prefixes_all_evening(tmp_path, monkeypatch):
    counts_file = tmp_path / "counts"
    monkeypatch.setattr(households, "LAUNCHER", COUNTING % str(counts_file) + households.LAUNCHER)
    target = write_target(
        tmp_path / "target", scale=0.04, head_dim=32, num_hidden_layers=8, max_position_embeddings=8192
    )
    options = [target, "--drafter", write_drafter(tmp_path / "drafter", target), "--max-context", 8192, "--slots", 2]
    options += ["--step-deadline-s", 20]
    evenings = []
    with ExitStack() as stack:
        try:
            household = Household(tmp_path, stack, TwoHosts(stack))
        except NoNamespacesError as error:
            pytest.skip(str(error))
        for name in MEMORY_BYTES:
            household.pair(name)
        for has_guests in (False, True):
            household.serve(*options)
            household.server.wait_ready(DEADLINE_S)
            evenings.append(spend_evening(household, counts_file, has_guests))
            household.server.stop(DEADLINE_S)
    (texts_alone, tokens_alone, _), (texts, tokens, shares) = evenings
    after_change = max(*shares["joins"], *shares["wakes"], *shares["leaves"], *shares["leaves during an answer"])
    after_sleep = max(share for action in SLEEP_S for share in shares[action])
    print(f"prompt tokens computed: {tokens} with guests, of which one froze during an answer; {tokens_alone} alone")
    print(f"the long chat was computed again after an arrival or an orderly departure: at most {after_change:.2%}")
    print(f"the same after an idle outage of up to a minute: at most {after_sleep:.2%}")
    assert texts == texts_alone
    assert after_change <= 0.05
    assert after_sleep <= 0.01
    assert not any("Traceback" in household.log(name) for name in ("server", *MEMORY_BYTES))
