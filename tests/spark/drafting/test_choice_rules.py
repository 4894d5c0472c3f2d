"""The choice between the local drafter and other machines, on a clock and with waits that the test makes up."""

import logging
from random import Random

import pytest

from dspark_spark.drafting.choice import rules
from dspark_spark.drafting.choice.rules import LOCAL, ChoiceRules
from dspark_spark.drafting.choice.throughput import NoisyEstimate, StepSample

PASS_S, DRAFT_S, LOADING_S = 0.35, 0.015, 4.0


class Server:
    """A simulated server. `links` holds each machine's round trip in ms, and `slowness` scales its passes."""

    def __init__(self, seed=0, *, pings=True, has_local=True):
        self.rules, self.rng, self.pings = ChoiceRules(has_local=has_local, in_passes=True), Random(seed), pings
        self.links, self.slowness, self.asked = {}, {}, []
        self.now_s, self.own_from_s, self.starts, self.changes = 1e4, 0.0 if has_local else None, 0, 0
        self.max_depths = {}
        self.target_slowness = {}
        self.text = Random(f"text {seed}")

    def look(self):
        up = {name: ms if self.pings else None for name, ms in self.links.items()}
        if self.own_from_s is not None and self.now_s >= self.own_from_s:
            up[LOCAL] = None
        self.changes += self.rules.update(self.now_s, up)
        if not self.rules.wants_local:
            self.own_from_s = None
        elif self.own_from_s is None:
            self.own_from_s, self.starts = self.now_s + LOADING_S, self.starts + 1
        return sorted(self.rules.used & up.keys())

    def rounds(self, count):
        for _ in range(count):
            used, wait_s, depth = self.look(), 0.0, self.rng.randint(1, 6)
            if used:
                self.asked.append(name := self.rng.choice(used))
                depth = min(depth, self.max_depths.get(name, depth))
                wait_s = depth * DRAFT_S * self.slowness.get(name, 1) * self.rng.uniform(0.8, 1.2)
                wait_s += self.links.get(name, 0) / 1e3 + (0.3 if self.rng.random() < 0.01 else 0.0)
                self.rules.record_wait({name}, wait_s, PASS_S * self.rng.uniform(0.85, 1.15), depth, is_lost=False)
                accepted = next((index for index in range(depth) if self.text.random() < 0.25), depth)
                judged = min(depth, accepted + 1)
                target_s = PASS_S * self.target_slowness.get(name, 1)
                step = StepSample(target_s + wait_s, target_s, 1, depth + 1, accepted + 1, judged, judged - accepted)
                self.rules.record_step({name}, step)
            self.now_s += PASS_S + wait_s
        return self

    def seconds(self, seconds):
        until = self.now_s + seconds
        while self.now_s < until:
            self.rounds(1)
        return self

    def kept(self, name="far"):
        self.links[name] = 1
        self.rounds(3 * rules.TRIAL_ROUNDS)
        if self.asked.count(LOCAL) < rules.BASELINE_STEPS:
            self.rounds(rules.STEPS_BEFORE_BASELINE + rules.BASELINE_STEPS)
        assert (name in self.rules.used, self.rules.wants_local) == (True, False)
        return self


@pytest.mark.parametrize("seed", range(5))
def test_an_equal_machine_drafts_first_and_for_good(seed):
    server = Server(seed).kept().rounds(1500)
    assert (server.asked[0], server.asked.count(LOCAL), server.starts) == ("far", rules.BASELINE_STEPS, 0)
    assert server.rules.records["far"].meter.reading.shown_speedup == pytest.approx(1, abs=0.06)


@pytest.mark.parametrize(("round_trip_ms", "slowness"), [(100, 1), (1, 3)])
def test_a_slower_one_is_tried_rarely_and_explained_once(round_trip_ms, slowness, caplog):
    server = Server(pings=False)
    server.links["far"], server.slowness["far"] = round_trip_ms, slowness
    with caplog.at_level(logging.INFO):
        server.seconds(3600)
    assert server.asked.count("far") == 3 * rules.TRIAL_ROUNDS  # at once, after ten minutes, and twenty more
    assert (server.rules.used, server.rules.wants_local, server.starts) == ({LOCAL}, True, 0)
    (line,) = caplog.messages
    assert line.startswith("far is not used, because its drafts cost a round")


def test_a_long_round_trip_costs_no_round_and_a_short_one_brings_the_machine_in():
    server = Server()
    server.links["far"] = 1
    server.look()  # the link turns bad before the first request
    server.links["far"] = 120
    server.rounds(500)
    assert "far" not in server.asked
    assert "takes 120 ms" in server.rules.records["far"].rejection_reason
    assert server.kept().rules.records["far"].rejection_reason is None


def test_a_machine_that_was_set_aside_is_tried_soon_once_its_link_is_better():
    server = Server()
    server.links["far"], server.slowness["far"] = 10, 3
    assert server.seconds(60).rules.records["far"].verdict == "aside"
    server.slowness.clear()
    assert server.seconds(60).rules.used == {LOCAL}
    server.kept()


def test_the_local_drafter_starts_only_if_the_machine_stays_away():
    server = Server().kept()
    server.links.clear()
    server.seconds(rules.LOCAL_RESTART_AFTER_S - 1).kept()
    assert server.starts == 0
    server.links.clear()
    server.seconds(rules.LOCAL_RESTART_AFTER_S + LOADING_S + 2)
    assert (server.starts, server.asked[-1]) == (1, LOCAL)
    server.seconds(rules.FIRST_UPTIME_S).kept()


def test_a_machine_that_keeps_leaving_starts_the_local_drafter_ever_more_rarely():
    server = Server().kept()
    for _ in range(100):
        server.links.clear()
        server.seconds(10).links["far"] = 1
        server.seconds(26)
    assert 3 <= server.starts <= 8


@pytest.mark.parametrize("pings", [True, False])
def test_a_machine_that_turns_slow_loses_its_place(pings):
    server = Server(pings=pings).kept().rounds(200)
    server.links["far"] = 100
    server.rounds(150)
    assert (server.rules.used, server.starts) == ({LOCAL}, 1)


def test_also_where_drafting_comes_to_rest_after_three_rounds():
    server = Server(pings=False).kept().rounds(200)
    server.links["far"] = 900
    for _ in range(2):
        server.rounds(3)
        for _ in range(rules.MAX_DRAFTLESS_STEPS):
            server.rules.record_draftless_step()
    assert server.rounds(40).rules.used == {LOCAL}


def test_of_two_machines_only_the_slow_one_is_set_aside_and_the_local_drafter_stays_ended():
    server = Server(pings=False).kept().rounds(200).kept("second")
    assert server.rules.used == {"far", "second"}
    server.links["third"] = 100
    server.rounds(50)
    assert (server.rules.used, server.starts) == ({"far", "second"}, 0)


def test_without_a_local_drafter_any_machine_will_do():
    server = Server(has_local=False)
    server.links["far"] = 100
    assert server.rounds(100).asked == ["far"] * 100
    server.links.clear()
    assert server.seconds(60).starts == 0


@pytest.mark.parametrize(("joined_for_speed", "used"), [((), "far"), (("far",), LOCAL)])
def test_a_machine_that_joined_for_speed_does_not_draft_at_a_small_loss(joined_for_speed, used):
    server = Server()
    server.rules.joined_for_speed = frozenset(joined_for_speed)
    server.links["far"] = 18
    assert server.rounds(300).rules.used == {used}


@pytest.mark.parametrize(("round_trip_ms", "is_tried"), [(2, True), (25, False)])
def test_a_machine_that_joined_for_speed_gets_no_trial_that_its_round_trip_rules_out(round_trip_ms, is_tried):
    server = Server()
    server.rules.joined_for_speed = frozenset(["far"])
    server.links["far"] = round_trip_ms
    server.slowness["far"] = 0.7
    asked = server.rounds(300).asked
    assert asked[: rules.TRIAL_ROUNDS] == [LOCAL] * rules.TRIAL_ROUNDS
    assert ("far" in asked) == is_tried


def test_a_gain_is_announced_only_once_it_is_precise_and_then_follows_the_machine(caplog):
    server = Server()
    server.links["far"] = 1
    server.slowness["far"] = 0
    with caplog.at_level(logging.INFO):
        meter = server.rounds(100).rules.records["far"].meter
        assert (meter.reading.shown_speedup, len(caplog.messages)) == (None, 1)
        server.rounds(600)
        assert meter.reading.shown_speedup == pytest.approx(1 + 3.5 * DRAFT_S / PASS_S, abs=0.07)
        server.slowness["far"] = 1
        server.rounds(1500)
    assert meter.reading.shown_speedup == pytest.approx(1, abs=0.07)
    announcements = [line for line in caplog.messages if line.startswith("with far drafting, answers are")]
    assert 2 <= len(announcements) <= 3


def test_a_slowdown_of_the_target_counts_if_it_comes_with_the_machine_and_not_if_it_comes_later():
    server = Server()
    server.slowness["far"] = 0
    server.target_slowness["far"] = 1 + 3.5 * DRAFT_S / PASS_S
    meter = server.kept().rounds(1000).rules.records["far"].meter
    assert meter.reading.shown_speedup == pytest.approx(1, abs=0.07)
    server.target_slowness["far"] *= 1.5
    server.rounds(1100)
    assert meter.reading.shown_speedup == pytest.approx(1, abs=0.07)


@pytest.mark.parametrize(("gain", "verdict"), [(0.86, "aside"), (0.93, "kept")])
def test_a_machine_is_set_aside_if_its_announced_gain_is_too_low_even_within_the_error(gain, verdict):
    server = Server().kept().rounds(1000)
    meter = server.rules.records["far"].meter
    meter.reading = meter.reading._replace(over_local=NoisyEstimate(gain, 0.035), shown_speedup=gain)
    assert server.rounds(1).rules.records["far"].verdict == verdict


def test_a_machine_with_short_waits_but_few_drafts_is_set_aside():
    server = Server()
    server.max_depths["far"] = 1
    assert server.kept().rounds(200).rules.used == {LOCAL}
    assert "answers were at most 0." in server.rules.records["far"].rejection_reason


def test_another_target_earns_a_new_trial():
    server = Server()
    server.links["far"] = 1
    server.slowness["far"] = 3
    assert server.rounds(50).rules.records["far"].verdict == "aside"
    server.rules.change_target()
    assert server.look() == ["far"]
