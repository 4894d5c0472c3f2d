"""`dspark serve` with three machines that run `dspark join --compute` as pipeline stages, in a network of their own."""

import re
import signal
from contextlib import ExitStack

import pytest

from dspark.app.diagnostics import pool_table
from dspark.random_models.tiny_pair import write_drafter, write_target
from tests.e2e.household import DEADLINE_S, Household
from tests.lab.two_hosts import NoNamespacesError, TwoHosts

pytestmark = pytest.mark.system

NAMES = ("ann", "bob", "cy")
GREEDY = {"prompt": list(range(5, 45)), "temperature": 0, "ignore_eos": True, "max_tokens": 120}
SEEDED = GREEDY | {"temperature": 0.8, "seed": 7}


def make_hosts(stack):
    try:
        return TwoHosts(stack)
    except NoNamespacesError as error:
        pytest.skip(str(error))


@pytest.fixture
def household(tmp_path):
    with ExitStack() as stack:
        yield Household(tmp_path, stack, make_hosts(stack))


@pytest.mark.parametrize("names", [NAMES[:2], pytest.param(NAMES, marks=pytest.mark.slow)], ids=len)
def test_streams_keep_their_text_while_guests_are_killed_and_frozen(household, tmp_path, names):
    target = write_target(
        tmp_path / "target", scale=0.04, head_dim=32, num_hidden_layers=8, max_position_embeddings=512
    )
    for name in names:
        household.pair(name)
    household.serve(target, "--drafter", write_drafter(tmp_path / "drafter", target))
    household.server.wait_ready(DEADLINE_S)
    alone = [household.answer(GREEDY), household.answer(SEEDED)]
    for name in names:
        household.join(name)
    household.wait_for_stages(*names)
    assert re.search(rf"{len(names) + 1} +\S+ +\d-7 +\d+%", pool_table.render(household.facts()))
    assert household.http.get("/ui/state").json()["stages"][0]["host"] == "ann"

    with household.streaming([GREEDY, SEEDED]) as texts:
        household.signal("ann", signal.SIGKILL)
        household.wait_for_stages(*names[1:])
    assert texts == alone

    if "cy" in names:
        with household.streaming([GREEDY, SEEDED]) as texts:
            household.signal("bob", signal.SIGSTOP)
            household.wait_for_stages("cy")
        assert texts == alone
        household.signal("bob", signal.SIGCONT)
        household.wait_for_stages("bob", "cy")
        assert household.answer(GREEDY) == alone[0]
    assert not any("Traceback" in household.log(name) for name in ("server", *names))


def test_a_guests_move_to_a_better_route_keeps_the_cached_chats(tmp_path):
    target = write_target(
        tmp_path / "target", scale=0.04, head_dim=32, num_hidden_layers=8, max_position_embeddings=512
    )
    question = GREEDY | {"prompt": list(range(5, 200)), "max_tokens": 8}
    with ExitStack() as stack:
        hosts = make_hosts(stack)
        household = Household(tmp_path, stack, hosts)
        # The guest prefers the address that it is given, and finds the other one by mDNS.
        preferred_address = f"{hosts.first.address}/24 dev cable"
        hosts.first.run(f"ip address del {preferred_address}")
        hosts.first.run("ip address add 10.77.0.11/24 dev cable")
        household.pair("ann")
        household.serve(target, "--drafter", write_drafter(tmp_path / "drafter", target))
        household.server.wait_ready(DEADLINE_S)
        household.join("ann")
        household.wait_for_stages("ann")
        text = household.answer(question)

        hosts.first.run(f"ip address add {preferred_address}")
        household.wait_for(lambda: f"at {hosts.first.address}:" in household.log("ann"))
        household.wait_for(lambda: household.log("ann").count("computing layers") >= 2)
        household.wait_for_stages("ann")
        answer = household.http.post("/v1/completions", json=question).json()
        assert answer["choices"][0]["text"] == text
        assert answer["usage"]["prompt_tokens_details"]["cached_tokens"] >= len(question["prompt"]) - 16
        assert "not computing" not in household.log("ann")


@pytest.mark.slow
def test_a_model_that_fits_no_single_machine_is_divided_anew_or_waited_for(household):
    """The server can hold a third of the model, and each guest half of it."""
    options = ["--max-context", 256, "--slots", 2, "--num-speculative-tokens", 0, "--invite"]
    household.serve("embedded", *options, memory_bytes=70 << 20)

    def list_codes():
        return re.findall(r"run:  dspark join (\S+) --compute", household.log("server"))

    household.join("ann", household.wait_for(list_codes)[0], memory_bytes=60 << 20)
    household.join("bob", household.wait_for(lambda: list_codes()[1:])[0], memory_bytes=60 << 20)
    household.server.wait_ready(DEADLINE_S)
    first, second = sorted(household.list_computing())
    expected = [household.answer(GREEDY), household.answer(SEEDED)]
    household.pair("cy")
    household.join("cy", memory_bytes=60 << 20)
    household.wait_for_stages(first, second, "cy")

    with household.streaming([GREEDY, SEEDED]) as texts:
        household.signal("cy", signal.SIGSTOP)
        household.wait_for_stages(first, second)
    assert texts == expected
    household.signal("cy", signal.SIGKILL)

    with household.streaming([GREEDY, SEEDED]) as texts:
        household.signal("ann", signal.SIGKILL)
        household.wait_for(lambda: household.facts().get("outage"))
        refused = household.http.post("/v1/completions", json=GREEDY)
        assert refused.status_code == 503
        assert "or another machine to run `dspark join --compute`" in refused.text
        assert "pipeline_stages" not in household.facts()
        assert [household.http.get(path).status_code for path in ("/health", "/ready")] == [200, 503]
        household.join("ann", memory_bytes=60 << 20)
        household.wait_for_stages(first, second)
    assert texts == expected

    household.signal("ann", signal.SIGKILL)
    household.wait_for(lambda: household.facts().get("outage"))
    household.server.stop(DEADLINE_S)
    assert "failed" not in household.log("server")
    assert not any("Traceback" in household.log(name) for name in ("server", *NAMES))
