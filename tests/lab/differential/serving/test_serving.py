"""A gateway, a single server, `run` and `chat` all keep the manual's promises while a user acts at random.

A seed determines a run. A failure names its seed, and lists the actions so far.
`pytest -m slow -rP tests/lab/differential/serving` makes the long runs, and prints when each planted fault was caught.

The processes are real. The user damages, updates and hides models, saves and resumes conversations, sends signals and
lowers limits. Each version of a tiny model repeats a letter of its own, so the text proves which one answered. The
reference is written from the manual, and imports nothing of dspark. `make test-all` takes one round of all actions.
"""

import re
import shutil
from contextlib import closing

import pytest

from tests.lab.differential.serving import planted_faults
from tests.lab.differential.serving.machine import Machine
from tests.lab.differential.serving.user import DECK, MAX_ROUNDS, User

pytestmark = pytest.mark.system

SHORT_RUN_SEED = 463
"""A seed whose round starts few processes, and has a working single server. A change to the actions needs another."""
SEEDS = range(1, 9)


@pytest.fixture
def run(tmp_path_factory):
    """Return a function that makes and checks one run. Its processes get the environment's `variables`."""

    def run_and_check(seed, deck=DECK, round_count=MAX_ROUNDS, **variables):
        with closing(Machine(tmp_path_factory.mktemp(f"seed-{seed}-"), variables)) as machine:
            user = User(seed, machine)
            try:
                user.act(deck, round_count)
            except Exception as error:
                summary = f"seed {seed} has failed in action {user.action_count}: {type(error).__name__}: {error}"
                report = [summary, f"The servers' logs are in {machine.root}. The actions were:", *user.log]
                raise AssertionError("\n".join(report)) from error
        print("\n".join(user.log))

    return run_and_check


@pytest.mark.expensive
def test_one_round_of_every_action_matches_the_reference(run):
    run(SHORT_RUN_SEED, deck=dict.fromkeys(DECK, 1), round_count=1)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_long_runs_match_the_reference(run, seed):
    run(seed)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("plant", "first_seed", "message"),
    [
        (planted_faults.give_model_servers_no_drain, 1, "SIGTERM has cut an answer"),
        (planted_faults.let_short_names_take_any_download, 7, "another model has answered for .*360M-Instruct"),
        (planted_faults.evict_before_checks, 2, "could not start, but has evicted"),
        (planted_faults.apply_system_option_on_resume, 7, "the system prompt of .* has changed"),
        (planted_faults.count_one_descriptor_per_request, 3, "has not answered: status 500.*server ended"),
        (planted_faults.resume_with_latest_model, 8, "another model has answered"),
        (planted_faults.free_names_of_missing_sections, 1, "another model has answered for parrot"),
        (planted_faults.load_in_order_of_arrival, 3, "has room, but has not proceeded"),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
def test_a_planted_fault_is_caught(run, tmp_path, plant, first_seed, message):
    """These are the long runs, which know nothing of the fault. To save time, one that meets it early comes first."""
    seeds = dict.fromkeys([first_seed, *SEEDS])
    shutil.copy(planted_faults.__file__, tmp_path / "sitecustomize.py")
    variables = {"PYTHONPATH": str(tmp_path), planted_faults.FAULT_VARIABLE: plant.__name__}
    with pytest.raises(AssertionError) as caught:
        [run(seed, **variables) for seed in seeds]
    summary = str(caught.value).splitlines()[0]
    print(summary)
    assert re.search(message, summary), caught.value
