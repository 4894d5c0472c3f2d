"""A guest leaves or freezes, or the server is stopped, while the model is being divided anew."""

import signal
from contextlib import ExitStack

import pytest

from dspark.random_models.tiny_pair import write_target
from tests.e2e import household as households
from tests.e2e.household import DEADLINE_S, Household
from tests.lab.two_hosts import NoNamespacesError, TwoHosts

pytestmark = pytest.mark.system

CHAT = {"prompt": list(range(5, 205)), "temperature": 0, "ignore_eos": True, "max_tokens": 8}
HOLDING_HAND_OVERS = """
import os, time
from dspark_spark.engine.cache import hand_over
export_prefixes = hand_over.export_prefixes
def take_out_once_released(*arguments):
    while os.path.exists(FLAG):
        open(FLAG + "-reached", "w").close()
        time.sleep(0.05)
    return export_prefixes(*arguments)
hand_over.export_prefixes = take_out_once_released
"""
"""Makes a server wait at the start of a hand-over, while a file exists."""


@pytest.fixture
def household(tmp_path, monkeypatch):
    flag_line = f"FLAG = {str(tmp_path / 'hold')!r}"
    monkeypatch.setattr(households, "LAUNCHER", flag_line + HOLDING_HAND_OVERS + households.LAUNCHER)
    with ExitStack() as stack:
        try:
            made = Household(tmp_path, stack, TwoHosts(stack))
        except NoNamespacesError as error:
            pytest.skip(str(error))
        yield made
    assert not any("Traceback" in made.log(name) for name in ("server", *made.guests))


def serve_with_ann(household, *options):
    """Start a server that has cached a chat, and computes with one guest. Return that chat's answer."""
    target = write_target(
        household.home / "target", scale=0.04, head_dim=32, num_hidden_layers=8, max_position_embeddings=512
    )
    household.pair("ann")
    household.pair("bob")
    household.serve(target, "--num-speculative-tokens=0", "--step-deadline-s=600", *options)
    household.join("ann")
    household.wait_for_stages("ann")
    return household.answer(CHAT)


def check_cached_answer(household, expected_text):
    answer = household.http.post("/v1/completions", json=CHAT).json()
    assert answer["choices"][0]["text"] == expected_text
    assert answer["usage"]["prompt_tokens_details"]["cached_tokens"] >= len(CHAT["prompt"]) - 16


def freeze_ann_in_hand_over(household):
    (household.home / "hold").touch()
    household.join("bob")
    household.wait_for((household.home / "hold-reached").exists)
    household.signal("ann", signal.SIGSTOP)
    (household.home / "hold").unlink()


@pytest.mark.parametrize("name", ["ann", pytest.param("bob", marks=pytest.mark.expensive)])
def test_no_request_waits_for_the_load_of_a_layout_whose_guest_leaves(household, name):
    text = serve_with_ann(household)
    with household.joining_slowly("bob"):
        household.guests[name].signal(signal.SIGINT)
        check_cached_answer(household, text)
        assert household.guests[name].ended(DEADLINE_S) is not None
    assert "has not taken them in time" not in household.log(name)
    household.wait_for_stages(*({"ann", "bob"} - {name}))
    check_cached_answer(household, text)


@pytest.mark.expensive
def test_a_newcomer_that_freezes_during_its_load_costs_no_chat(household):
    text = serve_with_ann(household, "--step-deadline-s=20", "--progress-deadline-s=20")
    with household.joining_slowly("bob"):
        household.signal("bob", signal.SIGSTOP)
        check_cached_answer(household, text)
    household.wait_for_stages("ann")
    check_cached_answer(household, text)
    household.signal("bob", signal.SIGCONT)


@pytest.mark.expensive
def test_a_guest_that_freezes_in_a_hand_over_is_not_waited_for_again_in_the_load(household):
    text = serve_with_ann(household, "--step-deadline-s=10", "--progress-deadline-s=600")
    freeze_ann_in_hand_over(household)
    assert household.answer(CHAT) == text
    household.wait_for_stages("bob")
    household.signal("ann", signal.SIGCONT)


@pytest.mark.expensive
def test_a_server_that_is_stopped_ends_a_hand_over_that_waits_for_a_frozen_guest(household):
    serve_with_ann(household)
    freeze_ann_in_hand_over(household)
    household.server.signal(signal.SIGINT)
    assert household.server.ended(DEADLINE_S) == 0
    assert "the hand-over of cached prefixes ends early: the server has stopped" in household.log("server")
    household.signal("ann", signal.SIGCONT)
