"""Every planted bug is caught, and shrinking brings a failing world down to what matters."""

from functools import cache

import pytest

from tests.lab.sim import plants
from tests.lab.sim.shrink import command, shrink
from tests.lab.sim.world import World

pytestmark = pytest.mark.system

SEED, WORLDS = 1, 100
CAUGHT = {
    "no-generation-check": (0, "forge", "stale_accepted"),
    "no-round-check": (0, "forge", "stale_accepted"),
    "no-epoch-check": (0, "forge", "stale_accepted"),
    "no-session-check": (0, "forge", "stale_accepted"),
    "no-digest-check": (0, "forge", "stale_accepted"),
    "no-body-checksum": (0, "corrupt", "corrupt_accepted"),
    "no-reply-checksum": (1, "forge", "stale_accepted"),
    "no-control-checksum": (5, "corrupt", "corrupt_accepted"),
    "redraw": (2, "duplicate", "keys_reused"),
    "same-round": (0, "drop", "keys_reused"),
    "no-round-in-key": (0, "drop", "wrong_tokens"),
    "early-reuse": (20, "delay", "double_leases"),
    "shared-block": (14, "drop", "crashes,unexplained"),
    "late-generation": (11, "delay", "model_violations"),
    "leak-at-close": (0, "drop", "leaked,not_live"),
    "unsent-close": (0, "drop", "not_live"),
    "context-gap": (4, "drop,reorder", "wrong_context"),
    "no-audit": (0, "lie", "corrupt_accepted"),
    "no-quarantine": (0, "lie", "quarantined_used"),
    "rejected-taps": (0, "drop", "wrong_context"),
    "waiting-stays": (0, "drop", "wrong_tokens"),
    "cut-front": (3, "drop", "corrupt_accepted,stale_accepted"),
    "endless-rest": (13, "drop", "not_live"),
    "hasty-choice": (1, "drop", "leaked"),
    "kept-fillers": (19, "drop", "corrupt_accepted"),
    "one-scope": (4, "drop", "wrong_context"),
    "unsure-copy": (8, "slow_rank", "wrong_tokens"),
    "foreign-prediction": (4, "drop", "wrong_context"),
    "free-copy": (4, "drop", "keys_reused"),
    "long-hit": (0, "drop", "wrong_context"),
    "no-salt-check": (0, "drop", "wrong_context"),
    "unrestored-rows": (4, "drop", "wrong_context"),
    "unawaited-moves": (6, "drop", "wrong_context"),
    "overdrawn-pool": (6, "drop", "leaked"),
    "unnoticed-loss": (6, "drop", "wrong_context"),
    "unheld-taps": (9, "drop", "wrong_context,corrupt_accepted"),
    "no-rollback": (5, "drop", "wrong_context"),
    "stateless-hit": (5, "drop", "wrong_context"),
    "uncopied-rows": (0, "slow_rank", "half_commits"),
    "no-step-check": (3, "rank_drop", "half_commits"),
    "unheard-beats": (3, "drop", "unexplained"),
    "ignored-loss": (0, "rank_restart", "wrong_tokens"),
    "late-rows": (47, "rank_drop", "stale_accepted"),
    "wrong-stage-blamed": (47, "rank_drop", "unexplained"),
    "lingering-stage": (47, "rank_drop", "not_live"),
    "lost-rollback-floor": (75, "slow_rank", "wrong_context"),
}
"""The world to try first, kinds of faults, violations. The world only saves time: a change to the engine moves it."""


def found(world, kinds):
    return World(SEED, world, 300, kinds=tuple(kinds.split(","))).run().violations


found_without_a_bug = cache(found)


def is_caught(name, first, kinds, violations):
    """Whether some world has one of these violations with the bug, and none without it."""
    for world in range(first, first + WORLDS):
        with plants.planted(name):
            seen = found(world, kinds)
        if seen and seen[0].kind in violations.split(","):
            return not found_without_a_bug(world, kinds)
    return False


def test_the_table_has_every_plant() -> None:
    assert set(CAUGHT) == set(plants.PLANTS)


@pytest.mark.expensive
@pytest.mark.parametrize("name", CAUGHT)
def test_a_planted_bug_is_caught(name: str) -> None:
    assert is_caught(name, *CAUGHT[name])


@pytest.mark.parametrize("name", plants.RENAMED)
def test_a_released_name_plants_one_of_those_bugs(name: str) -> None:
    changes = plants.PLANTS[plants.RENAMED[name]].changes()

    def held():
        return [(owner if isinstance(owner, dict) else vars(owner))[attribute] for owner, attribute, _ in changes]

    before = held()
    with plants.planted(name):
        assert {now is was for now, was in zip(held(), before, strict=True)} == {False}


def test_a_plant_is_gone_after_its_context() -> None:
    kinds = ("corrupt",)
    clean = World(1, 0, 60, kinds=kinds).run()
    with plants.planted("no-body-checksum"):
        assert World(1, 0, 60, kinds=kinds).run().violations
    assert World(1, 0, 60, kinds=kinds).run().trace_hash == clean.trace_hash
    assert clean.violations == []


def test_a_failing_world_shrinks_to_the_one_fault_that_matters() -> None:
    found = shrink(SEED, 0, 300, "corrupt_accepted", "no-body-checksum", ("corrupt",))
    assert len(found.faults) == 1
    assert found.faults[0].kind == "corrupt"
    with plants.planted("no-body-checksum"):
        again = World(SEED, 0, 300, [found.faults[0].index], kinds=("corrupt",)).run()
    assert again.violations == [found.violation]
    assert command(found).startswith(f"dspark sim --seed 1 --world 0 --rounds 300 --faults {found.faults[0].index} ")


def test_a_world_that_does_not_fail_cannot_be_shrunk() -> None:
    with pytest.raises(ValueError, match="has no violation"):
        shrink(SEED, 0, 30, "wrong_tokens")
