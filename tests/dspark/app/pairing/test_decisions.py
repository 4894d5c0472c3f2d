"""The decisions of a server about its guests, on a clock and with outcomes that the test sets."""

from collections import defaultdict
from copy import replace

import pytest

from dspark.app.pairing.compute import decisions, steps
from dspark.app.pairing.compute.layouts import RankLayout, StageLayout
from dspark.app.pairing.compute.model_sizes import LayoutObstacles
from dspark.app.pairing.compute.probes import LinkSpeed
from dspark.app.pairing.compute.speedups import LayoutSpeedup
from tests.dspark.app.pairing.layouts import ANY_LAYOUT, GIB, MODEM, WIFI, make_machine, make_planner

ONLY_RANKS = LayoutObstacles(None, "it cannot be cut")
ONLY_STAGES = LayoutObstacles("it has images", None)
LOSS = LayoutSpeedup(0.5, 0.5, 0.5, 0.5)
FULL_DISK = "its disk is full"


class Server:
    """Takes the steps of real decisions. `loads` has each layout that was loaded, with None for the lack of one."""

    def __init__(self, obstacles=ANY_LAYOUT, *, is_forced=False, host_gib=None):
        memory = {"host_bytes": host_gib * GIB} if host_gib else {}
        planner = make_planner(obstacles=obstacles, is_forced=is_forced, **memory)
        self.decisions = decisions.LayoutPolicy(lambda: planner, is_forced=is_forced, fits_alone=host_gib is None)
        self.now_s = 0
        self.running = set()
        self.machines = {}
        self.offers = {}
        self.loads = []
        self.states = {}
        self.reasons = {}
        self.measured_at_s = defaultdict(list)
        self.fetched_names = set()
        self.shortage = None
        self.measure_error = None
        self.is_fetching_slow = False
        self.find_refuser = lambda layout: None
        self.find_load_fault = lambda layout: None
        self.find_real_speeds = lambda layout: None
        self.find_speedup = lambda layout: layout.speedup

    def join(self, *machines, link="cable"):
        for machine in machines:
            self.machines[machine.key] = machine
            self.offers[machine.key] = decisions.ComputeOffer(machine.name, link)
        return self.run()

    def lose(self, name, *, stays_connected=False):
        if not stays_connected:
            del self.offers[name.encode()]
        self.decisions.on_lost(self.now_s, name.encode(), "it has died")
        return self.run()

    def run(self, duration_s=1):
        """Let the time pass, and return the state of each guest."""
        for _ in range(duration_s):
            for _ in range(200):
                if self._take(self.decisions.decide(self.now_s, self.offers, self.running)):
                    break
            else:
                raise AssertionError("the decisions go round in circles")
            self.now_s += 1
        return self.states

    def _take(self, step):
        """Take a step, and return whether time has to pass before the next."""
        match step:
            case steps.WaitStep(shortage):
                self.shortage = shortage
                return True
            case steps.MeasureStep(key):
                self._measure(key)
            case steps.DismissStep(key, state, reason):
                self.states[key.decode()] = state
                self.reasons[key.decode()] = reason
            case steps.FetchStep(layout):
                return self._fetch(layout)
            case steps.LoadStep(layout):
                self._load(layout)
            case steps.MeasureRealSpeedsStep(layout):
                self.decisions.on_real_speeds(self.find_real_speeds(layout))
            case steps.TimePassesStep(layout):
                self.decisions.on_timed(self.now_s, self.find_speedup(layout))
            case steps.AnnounceStep(layout):
                self.states |= {machine.name: "computing" for machine in layout.guests}
        return False

    def _measure(self, key):
        self.measured_at_s[key.decode()].append(self.now_s)
        self.states[key.decode()] = "measured"
        if self.measure_error:
            self.decisions.on_failed(self.now_s, key, self.measure_error, has_paused_server=False)
        else:
            self.decisions.on_measured(self.now_s, self.machines[key])

    def _fetch(self, layout):
        self.fetched_names |= {machine.name for machine in layout.guests}
        if name := self.find_refuser(layout):
            self.decisions.on_refused(self.now_s, name.encode(), FULL_DISK)
        elif not self.is_fetching_slow:
            self.decisions.on_fetched()
        return self.is_fetching_slow

    def _load(self, layout):
        self.loads.append(layout)
        if layout and (name := self.find_load_fault(layout)):
            self.decisions.on_load_failed(self.now_s, layout, name.encode(), "it has died")
        else:
            self.decisions.on_loaded(self.now_s, layout)

    def describe_loads(self):
        return [layout and str(layout) for layout in self.loads]


def refuse_with(name):
    return lambda layout: name if any(machine.name == name for machine in layout.guests) else None


# Choosing


def test_the_server_splits_only_while_that_is_faster():
    server = Server(ONLY_RANKS)
    assert server.join(make_machine(link=MODEM), link="modem") == {"laptop": "declined"}
    assert not server.fetched_names
    assert server.join(make_machine()) == {"laptop": "computing"}

    server.find_speedup = lambda layout: LOSS
    assert server.run(290) == {"laptop": "computing"}
    assert server.run(30) == {"laptop": "declined"}
    assert "passes made only a turn" in server.reasons["laptop"]
    assert server.describe_loads() == ["two tensor-parallel ranks with laptop", None]


def test_a_moment_of_slowness_does_not_end_a_split():
    server = Server(ONLY_RANKS)
    server.find_speedup = lambda layout: LOSS if server.now_s < 10 else layout.speedup
    server.join(make_machine())
    assert server.run(20) == {"laptop": "computing"}
    assert len(server.loads) == 1


@pytest.mark.parametrize(
    ("machine", "kinds"),
    [
        (make_machine(), [RankLayout, StageLayout]),
        (make_machine(link=LinkSpeed(1.5e-3, 117e6), was_stage=True), [StageLayout, RankLayout]),
    ],
)
def test_a_kind_of_layout_that_does_not_pay_gives_way_to_the_other(machine, kinds):
    server = Server()
    server.find_speedup = lambda layout: LOSS if isinstance(layout, kinds[0]) else layout.speedup
    server.join(machine)
    assert server.run(20) == {"laptop": "computing"}
    assert list(map(type, server.loads)) == kinds


def test_the_fastest_guest_is_the_second_rank_and_the_others_hear_why_they_are_not():
    server = Server(ONLY_RANKS)
    assert server.join(make_machine("slow", speed=0.6), make_machine()) == {"slow": "standby", "laptop": "computing"}
    assert server.fetched_names == {"laptop"}
    assert "ranks with laptop, and it takes no further machine" in server.reasons["slow"]
    assert server.join(make_machine("similar", speed=1.1))["similar"] == "standby"
    states = server.join(make_machine("fast", speed=3))
    assert states == {"slow": "standby", "laptop": "standby", "similar": "standby", "fast": "computing"}

    server.lose("fast")
    assert server.loads[-1].guests[0].name in ("laptop", "similar")
    server.run(1000)
    assert len(server.loads) == 3


def test_machines_on_standby_become_stages_together_with_a_newcomer():
    server = Server()
    server.join(make_machine("a"))
    assert server.join(make_machine("b")) == {"a": "computing", "b": "standby"}
    assert set(server.join(make_machine("c")).values()) == {"computing"}
    assert server.describe_loads() == ["two tensor-parallel ranks with a", "4 pipeline stages with a, b and c"]


def test_a_newcomer_with_which_the_stages_do_not_pay_is_declined_alone():
    server = Server(ONLY_STAGES)
    server.find_speedup = lambda layout: LOSS if len(layout.guests) == 2 else layout.speedup
    server.join(make_machine("z", speed=0.9))
    server.join(make_machine("new"))
    assert server.run(20) == {"z": "computing", "new": "declined"}
    assert [len(layout.guests) for layout in server.loads] == [1, 2, 1]


# Corrections


@pytest.mark.parametrize(("real_speed", "parts"), [(1.0, [6, 8]), (0.59, [6])])
def test_a_share_that_leaves_a_rank_waiting_is_corrected_once(real_speed, parts):
    server = Server(ONLY_RANKS)
    server.find_real_speeds = lambda layout: [real_speed]
    assert server.join(make_machine(speed=0.6)) == {"laptop": "computing"}
    assert [layout.guest_parts for layout in server.loads] == parts


@pytest.mark.parametrize(("real_speed", "layer_counts"), [(1.0, [26, 32]), (0.72, [26])])
def test_a_cut_is_corrected_once_in_each_visit_and_without_loading_the_whole_model(real_speed, layer_counts):
    server = Server(ONLY_STAGES, is_forced=True)
    server.find_real_speeds = lambda layout: [real_speed]
    server.join(make_machine(speed=0.7))
    server.lose("laptop")
    assert server.join(make_machine(speed=0.7)) == {"laptop": "computing"}
    assert [len(layout.layers[0]) for layout in server.loads] == 2 * layer_counts


# Losses and departures


def test_after_a_loss_the_remaining_guests_get_the_layers_at_once_and_without_being_measured_again():
    server = Server(ONLY_STAGES, is_forced=True)
    server.join(*(make_machine(name, WIFI) for name in "abc"))
    server.running = {"chat"}
    assert server.lose("b") == {"a": "computing", "b": "lost", "c": "computing"}
    assert server.describe_loads()[-1] == "3 pipeline stages with a and c"
    assert server.measured_at_s == {"a": [0], "b": [0], "c": [0]}


@pytest.mark.parametrize("is_forced", [False, True])
def test_a_newcomer_waits_for_the_running_requests_but_not_for_ever(is_forced):
    server = Server(ONLY_STAGES, is_forced=is_forced)
    server.running = {"first"}
    server.join(make_machine("a"))
    server.run(20)
    assert not server.loads
    server.running = {"endless"}
    assert server.run(35) == {"a": "computing"}


def test_a_lost_guest_does_not_interrupt_the_same_request_again():
    server = Server(ONLY_STAGES, is_forced=True)
    server.join(make_machine())
    server.running = {"too large for the guest"}
    server.lose("laptop", stays_connected=True)
    server.run(600)
    assert len(server.loads) == 1
    server.running = set()
    assert server.run() == {"laptop": "computing"}


def test_a_forced_split_forgets_a_guests_losses_only_once_it_has_answered():
    server = Server(ONLY_STAGES, is_forced=True)
    server.join(make_machine())

    def time_return_s():
        lost_at_s = server.now_s
        server.lose("laptop", stays_connected=True)
        server.run(130)
        return server.measured_at_s["laptop"][-1] - lost_at_s

    assert [time_return_s() for _ in range(3)] == [2, 8, 32]
    for running in ({"chat"}, set()):
        server.running = running
        server.run()
    assert time_return_s() == 2


def test_a_lasting_fault_is_tried_ever_more_rarely_until_the_guest_joins_again():
    server = Server()
    server.measure_error = "the port is blocked"
    server.join(make_machine())
    server.run(599)
    server.join(make_machine(), link="another")
    assert server.measured_at_s["laptop"] == [0, 2, 10, 42, 170, 600]


@pytest.mark.parametrize(("is_fetching_slow", "next_load"), [(False, "2 pipeline stages with a"), (True, None)])
def test_a_departure_is_a_planned_change_within_the_guests_bound(is_fetching_slow, next_load):
    server = Server(ONLY_STAGES, is_forced=True)
    server.join(make_machine("a"), make_machine("b"))
    server.running = {"chat"}
    server.is_fetching_slow = is_fetching_slow
    server.decisions.on_leaving(server.now_s, b"b", within_s=60)
    del server.offers[b"b"]
    assert server.run(20)["b"] == "lost"
    assert server.describe_loads()[1:] == [next_load]


# Layouts that cannot work


def test_a_guest_that_fails_during_its_download_costs_only_its_own_stage():
    server = Server(ONLY_STAGES, is_forced=True)
    server.find_refuser = refuse_with("b")
    assert server.join(*map(make_machine, "abc")) == {"a": "computing", "b": "lost", "c": "computing"}
    assert server.reasons["b"] == FULL_DISK
    assert server.describe_loads() == ["3 pipeline stages with a and c"]

    server.find_refuser = lambda layout: None
    assert server.run(5)["b"] == "computing"


def test_a_stage_that_cannot_fetch_other_layers_keeps_its_own():
    server = Server(ONLY_STAGES, is_forced=True)
    server.join(make_machine("b"))
    server.find_refuser = refuse_with("b")
    assert server.join(make_machine("a")) == {"a": "declined", "b": "computing"}
    assert f"b cannot fetch another part of the model: {FULL_DISK}" in server.reasons["a"]
    assert len(server.loads) == 1


@pytest.mark.parametrize("host_gib", [None, 12])
@pytest.mark.parametrize("fault", ["find_refuser", "find_load_fault"])
def test_ranks_that_cannot_work_give_way_to_stages(fault, host_gib):
    server = Server(host_gib=host_gib)
    setattr(server, fault, lambda layout: "laptop" if isinstance(layout, RankLayout) else None)
    server.join(make_machine())
    assert server.run(20) == {"laptop": "computing"}
    assert isinstance(server.decisions.layout, StageLayout)


# A model that fits no single machine


def test_an_oversized_model_changes_its_kind_of_layout_and_its_machines():
    server = Server(host_gib=12)
    server.join(make_machine("wired"))
    server.lose("wired")
    assert "waits for wired or another machine to run `dspark join --compute`" in server.shortage
    server.join(make_machine("wireless", WIFI))
    assert server.describe_loads() == ["two tensor-parallel ranks with wired", "2 pipeline stages with wireless"]
    assert server.shortage is None


def test_a_guest_that_is_short_of_memory_is_measured_again():
    server = Server(ONLY_STAGES, host_gib=10)
    small = make_machine(usable_gib=1)
    server.join(small)
    assert "memory" in server.shortage
    assert "laptop" in server.shortage
    server.machines[small.key] = replace(small, usable_bytes=20 * GIB)
    assert server.run(61) == {"laptop": "computing"}


def test_a_model_that_is_down_names_a_guests_full_disk_and_keeps_trying():
    server = Server(ONLY_STAGES, host_gib=10)
    server.find_refuser = refuse_with("laptop")
    server.join(make_machine())
    server.run(1000)
    assert FULL_DISK in server.shortage
    server.find_refuser = lambda layout: None
    assert server.run(61) == {"laptop": "computing"}


def test_an_oversized_model_that_goes_down_has_memory_for_its_cached_prefixes():
    planner = make_planner(host_bytes=GIB // 100)
    assert planner.needs_guests
    assert planner.count_host_cache_bytes(None) == GIB // 100


def test_the_layout_is_not_settled_while_a_remaining_guest_fetches_its_new_part():
    server = Server(ONLY_STAGES, is_forced=True)
    server.join(make_machine("ann"), make_machine("bob"))
    assert server.decisions.is_settled
    server.is_fetching_slow = True
    server.lose("ann")
    assert not server.decisions.is_settled
    server.is_fetching_slow = False
    server.run()
    assert server.decisions.is_settled
    server.lose("bob")
    assert server.decisions.is_settled


@pytest.mark.parametrize("host_gib", [None, 4])
def test_a_guest_whose_own_limit_is_too_small_is_told_the_option(host_gib):
    server = Server(host_gib=host_gib)
    server.join(make_machine(usable_gib=0, is_memory_capped=True))
    assert "a larger --memory-gib" in (server.shortage or server.reasons["laptop"])
