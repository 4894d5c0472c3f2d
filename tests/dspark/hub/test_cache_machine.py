"""Runs the state machine of the hub's cache, and checks that it catches planted bugs. `-s` prints how."""

import shutil

import pytest

from dspark.app.storage import links, removal, updating
from dspark.hub import choices, gguf_names, hub_cache, versions
from tests.dspark.hub.cache_machine import CacheMachine

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("home")]

STEP_COUNT = 50
SEED_COUNT = 30


@pytest.mark.expensive_except("0")
@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, SEED_COUNT))])
def test_no_step_changes_another_model(hub, monkeypatch, seed):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_DISABLE_SYMLINKS", seed % 4 == 1)
    CacheMachine(hub, seed).run(STEP_COUNT)


def choose_among_cached_files(monkeypatch):
    usual = choices.find_gguf

    def find_gguf(repository, tag):
        main = hub_cache.cached_snapshot(repository)
        name = gguf_names.pick(hub_cache.list_files(main), tag) if main and tag else None
        return usual(repository, tag) or (main / name if name else None)

    monkeypatch.setattr(choices, "find_gguf", find_gguf)


def update_before_checking(monkeypatch):
    usual = updating.update
    monkeypatch.setattr(updating, "update", lambda name, check, **options: usual(name, None, **options))


def move_main_away_from_the_checkpoint(monkeypatch):
    usual = versions.pin

    def pin_only_ggufs(repository, model, snapshot, **options):
        if model != versions.CHECKPOINT:
            usual(repository, model, snapshot, **options)

    monkeypatch.setattr(versions, "pin", pin_only_ggufs)
    monkeypatch.setattr(versions, "move_main", lambda listed, **_: hub_cache.write_ref(listed))


def remove_namesakes(monkeypatch):
    usual = removal._select

    def select(name, stored):
        named = {(item.repository, item.path.name) for item in usual(name, stored)}
        return [item for item in stored if (item.repository, item.path.name) in named]

    monkeypatch.setattr(removal, "_select", select)


def remove_linked_blobs(monkeypatch):
    monkeypatch.setattr(links, "find_targets", lambda paths: set())


@pytest.mark.parametrize(
    "plant",
    [
        choose_among_cached_files,
        *(
            pytest.param(plant, marks=pytest.mark.slow)
            for plant in (
                update_before_checking,
                move_main_away_from_the_checkpoint,
                remove_namesakes,
                remove_linked_blobs,
            )
        ),
    ],
)
def test_a_planted_bug_is_caught(hub, monkeypatch, plant):
    original_files = hub.files

    def run_all_seeds():
        for seed in range(SEED_COUNT):
            print(f"{plant.__name__}: seed {seed}")
            hub.files = original_files
            shutil.rmtree(hub.cache, ignore_errors=True)
            CacheMachine(hub, seed).run(STEP_COUNT)

    plant(monkeypatch)
    with pytest.raises(AssertionError, match="wrong bytes") as caught:
        run_all_seeds()
    print(caught.value)
