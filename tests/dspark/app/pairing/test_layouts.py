"""Which layout a server chooses for its guests, and the gain that it announces."""

from copy import replace
from types import SimpleNamespace

import pytest

from dspark.app.pairing.compute.layouts import RankLayout, StageLayout
from dspark.app.pairing.compute.model_sizes import LayoutObstacles, find_obstacles
from dspark.app.pairing.compute.pass_log import PassLog, TimedPass
from dspark.app.pairing.compute.probes import LinkSpeed, ProbedPassTimes
from dspark.app.pairing.compute.speedups import NO_SPEEDUP, HostBaseline
from dspark.startup.cache_limits import CacheLimits
from dspark.startup.memory_use import CacheShape
from dspark.startup.settings import ComputeMode
from dspark.startup.stage_caches import CacheSizes
from dspark_spark.engine.batch import ForwardBatch
from tests.dspark.app.pairing.layouts import GIB, GIGABIT, MODEM, SIZES, WIFI, fit_baseline, make_machine, make_planner
from tests.dspark.parallel import pipelines

ONLY_STAGES = LayoutObstacles("forced", None)


def make_machines(count, **options):
    return [make_machine(f"m{number}", **options) for number in range(count)]


@pytest.mark.parametrize(
    ("count", "link", "kind", "guest_count"),
    [
        (1, GIGABIT, RankLayout, 1),
        (1, WIFI, StageLayout, 1),
        (3, GIGABIT, StageLayout, 3),
        (7, GIGABIT, StageLayout, 3),
        (7, LinkSpeed(15e-3, 30e6), StageLayout, 2),
    ],
)
def test_the_layout_follows_the_link_and_the_number_of_machines(count, link, kind, guest_count):
    layout = make_planner().choose(make_machines(count, link=link))
    assert (type(layout), len(layout.guests)) == (kind, guest_count)
    assert layout.speedup.turn >= 1.1
    assert layout.speedup.chat >= 0.9


def test_a_server_works_alone_unless_a_layout_is_forced():
    machines = make_machines(9, link=MODEM)
    assert make_planner().choose(machines) is None
    forced = make_planner(is_forced=True, obstacles=ONLY_STAGES).choose(machines)
    assert len(forced.guests) == 7
    assert [layer for layers in forced.layers for layer in layers] == list(range(64))


def test_layers_follow_speed_and_memory():
    planner = make_planner()
    assert [len(layers) for layers in planner.plan_stages([make_machine(speed=0.5)]).layers] == [21, 43]
    assert len(planner.plan_stages([make_machine(usable_gib=4)]).layers[0]) == 10
    assert planner.plan_stages([make_machine(usable_gib=0.1)]) is None


def test_an_oversized_model_takes_as_many_machines_as_it_needs_over_any_link():
    planner = make_planner(host_bytes=6.5 * GIB)
    machines = make_machines(4, link=MODEM, usable_gib=5)
    assert planner.choose(machines[:2]) is None
    assert len(planner.choose(machines).guests) == 3


def test_noise_does_not_change_the_kind_of_layout_between_starts():
    link = LinkSpeed(1.5e-3, 117e6)  # on which both kinds gain about the same
    for was_stage, kind in ((False, RankLayout), (True, StageLayout)):
        assert type(make_planner().choose([make_machine(link=link, remembered_parts=8, was_stage=was_stage)])) is kind


def test_after_a_loss_the_layers_leave_as_much_cache_as_they_can_and_the_pool_shrinks():
    planner = make_planner(host_bytes=12 * GIB)
    layout = planner.plan_stages([make_machine(usable_gib=11, speed=3)])
    assert len(layout.layers[0]) <= 35, "speed alone would give it the 43 layers whose weights fit"
    assert 16_384 <= planner.limit_caches(layout).kv_cache_tokens <= 5 * GIB / SIZES.position_bytes


@pytest.mark.parametrize(
    ("machine", "whole_times", "remedy"),
    [
        (make_machine(link=MODEM), ProbedPassTimes(0.33, 2.1), "a direct cable with gigabit Ethernet"),
        (make_machine(), ProbedPassTimes(0.002, 0.01), "a larger model"),
        (make_machine(speed=0.05), ProbedPassTimes(0.33, 2.1), "5% of this machine's speed"),
        (make_machine(usable_gib=1.5), ProbedPassTimes(0.33, 2.1), "more free memory"),
        (make_machine(usable_gib=1.5, is_memory_capped=True), ProbedPassTimes(0.33, 2.1), "a larger --memory-gib"),
    ],
)
def test_a_split_that_would_lose_has_a_remedy(machine, whole_times, remedy):
    planner = make_planner(baseline=fit_baseline(whole_times))
    assert planner.choose([machine]) is None
    assert remedy in planner.suggest_remedy(machine)


def test_a_model_with_an_image_encoder_gets_ranks_only_by_force():
    engine = pipelines.open_engine(pipelines.make_source(pipelines.FAMILIES["smollm3"]))
    engine.name = "packed"
    assert find_obstacles(engine, ComputeMode.AUTO) == (None, None)
    assert find_obstacles(engine, ComputeMode.AUTO, has_image_encoder=True) == ("ranks take no images", None)
    for mode in (ComputeMode.RANKS, ComputeMode.ALWAYS):
        obstacles = find_obstacles(engine, mode, has_image_encoder=True)
        assert obstacles == (None, f"the server was started with --compute {mode}")


class Requests:
    """Feeds a log with the passes of requests, in virtual time."""

    def __init__(self):
        self.now_s = 0.0
        self.log = PassLog(lambda: self.now_s)

    def run_pass(self, batch, pass_s):
        self.now_s += pass_s
        self.log.record_pass(batch, pass_s)

    def answer(self, name, *, prefill_s, drafting_s, pass_s):
        sequence = SimpleNamespace(computed=0, request=SimpleNamespace(request_id=name))
        self.run_pass(ForwardBatch([], [(sequence, 256)]), prefill_s)
        for step in range(40):
            sequence.computed = 256 + 3 * step
            self.now_s += drafting_s
            self.run_pass(ForwardBatch([(sequence, SimpleNamespace(tokens=[5, 6, 7]))], []), pass_s)
        self.now_s += 100


def test_the_announced_gain_compares_real_steps_with_those_before_the_split():
    before = Requests()
    before.log.prefill_passes.append(TimedPass(64, 0, 0.6))
    before.log.decode_passes.append(TimedPass(4, 0, 0.2))  # a trial at a busy moment
    after = Requests()
    for name in "ab":
        assert not after.log.has_enough_chat_steps
        before.answer(name, prefill_s=2.3, drafting_s=0.03, pass_s=0.12)
        after.answer(name, prefill_s=1.3, drafting_s=0.03, pass_s=0.07)
    baseline = HostBaseline.fit(SIZES.work, before.log, has_drafter=True)
    assert baseline.committed_tokens_per_step == 3

    speedup = baseline.compare(after.log, expected=NO_SPEEDUP)
    assert (speedup.chat, speedup.prefill) == pytest.approx((1.5, 2.3 / 1.3), abs=0.01)
    assert speedup.chat < speedup.turn < speedup.prefill
    assert baseline.compare(after.log, expected=NO_SPEEDUP, max_decode_speedup=1).chat == pytest.approx(1)


def test_without_earlier_prompts_the_gain_of_stages_follows_the_hosts_own_layers():
    log = PassLog()
    log.prefill_passes.append(TimedPass(1024, 0, pass_s=20, all_layers_s=36))
    assert fit_baseline().compare(log, expected=NO_SPEEDUP).prefill == 1.8


def test_a_stage_that_speeds_up_a_turn_is_refused_if_a_chat_would_lose_more_than_a_tenth():
    machine = make_machine(link=LinkSpeed(60e-3, 117e6))
    speedup = make_planner().plan_stages([machine]).speedup
    assert speedup.turn > 1.1
    assert speedup.chat < 0.9
    assert make_planner().choose([machine]) is None


def test_a_needed_guest_on_a_slow_link_gives_way_to_a_wired_one_with_less_memory():
    planner = make_planner(host_bytes=10 * GIB, obstacles=ONLY_STAGES)
    attic = make_machine("attic", link=MODEM, usable_gib=60)
    wired = make_machine("wired", usable_gib=15)
    current = planner.choose([attic])
    layout = planner.choose([attic, wired], current)
    assert layout.guests == (wired,)
    assert planner.is_better(layout, current)


@pytest.mark.parametrize("has_sparse_files", [True, False])
def test_a_guest_gets_only_what_its_disk_holds(has_sparse_files):
    planner = make_planner(host_bytes=16 * GIB)
    assert isinstance(planner.choose([make_machine()]), RankLayout)
    machine = make_machine(disk_bytes=6 * GIB, disk_note="it is full", has_sparse_files=has_sparse_files)
    layout = planner.choose([machine])
    if has_sparse_files:
        assert len(layout.layers[0]) == 24
        assert planner.find_disk_faults([machine]) == {}
    else:
        assert layout is None
        assert planner.find_disk_faults([machine])["laptop"].endswith("18.00 GiB of disk space, and it is full")


def test_each_refusal_of_a_download_leads_to_a_smaller_part():
    planner = make_planner(host_bytes=14 * GIB)
    machine = make_machine()
    sizes = []
    while layout := planner.choose([machine]):
        sizes.append(planner.count_file_bytes(machine, layout))
        machine = planner.lower_disk_estimate(machine, layout, "its disk is full")
    assert sizes[0] == SIZES.file_bytes
    assert sizes == sorted(set(sizes), reverse=True)
    assert "its disk is full" in planner.find_disk_faults([machine])["laptop"]


def plan_from(max_context, **changes):
    """Return the planner of a server whose first machines gave it this context, of a model's 131,072 tokens."""
    planned = CacheLimits(max_context, max_context, offload_bytes=0, slots=1)
    caches = CacheSizes(
        smallest=CacheShape(1, 2048, 2048),
        preferred=CacheShape(1, max_context, max_context),
        planned=planned,
        largest=CacheLimits(131_072, 8 * 131_072, offload_bytes=8 * GIB, slots=8),
    )
    return make_planner(sizes=replace(SIZES, caches=caches), host_bytes=10 * GIB, obstacles=ONLY_STAGES, **changes)


def test_the_context_follows_the_machines_and_not_the_order_of_their_arrival():
    small = make_machine("small", usable_gib=8.5)
    large = make_machine("large", usable_gib=60, speed=0.2)
    planner = plan_from(4096)
    current = planner.choose([small])
    assert planner.limit_caches(current).max_context < 16_384
    layout = planner.choose([small, large], current)
    assert planner.is_better(layout, current), "a slow machine is worth a useful context"
    assert planner.limit_caches(layout).max_context == 131_072
    assert planner.limit_caches(layout).slots == 8


def test_a_loss_keeps_the_announced_context_and_limits_the_pool():
    planner = plan_from(131_072)
    limits = planner.limit_caches(planner.choose([make_machine(usable_gib=8.5)]))
    assert limits.max_context == 131_072
    assert 2048 <= limits.kv_cache_tokens <= GIB / 2 / SIZES.position_bytes


def test_the_start_does_not_trade_the_context_of_the_largest_guest_for_speed():
    machines = [make_machine("large", link=MODEM, usable_gib=60), make_machine("fast", usable_gib=11)]
    assert [guest.name for guest in plan_from(2048).choose(machines).guests] == ["fast"]
    assert "large" in [guest.name for guest in plan_from(2048, is_starting=True).choose(machines).guests]


def test_a_rank_that_has_the_only_kv_head_limits_the_pool_by_all_of_it():
    sizes = replace(SIZES, kv_shares_by_parts=dict.fromkeys(range(1, 16), (1.0, 1.0)))
    planner = make_planner(sizes=sizes)
    limits = planner.limit_caches(planner.plan_ranks(make_machine(usable_gib=12)))
    assert 16_384 <= limits.kv_cache_tokens <= 3 * GIB / SIZES.position_bytes
