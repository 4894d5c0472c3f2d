"""Draft models and copies over real processes: the text is the target's own, and drafts are accepted."""

import json
from collections import defaultdict
from contextlib import suppress

import httpx
import psutil
import pytest
from typer.testing import CliRunner

from dspark.app.cli import app
from dspark.app.serving.local_worker import free_port
from dspark.native import step_library
from dspark.targets.source import open_target
from tests.e2e.roles import BODY, TOKENS, await_workers, count, drafted, verifier, worker

pytestmark = [pytest.mark.system, pytest.mark.skipif(step_library.library() is None, reason="needs the compiled pass")]


def workers():
    return [one for one in psutil.Process().children(recursive=True) if "--parent-pid" in one.cmdline()]


@pytest.mark.expensive
def test_a_target_on_two_ranks_and_the_options_of_its_worker(sibling_pair):
    options = ("--tp", "2", "--stop-below", "1", "--work-ahead", "on")
    others = workers()
    with verifier("serve", sibling_pair, *options, model=str(sibling_pair.drafter)) as client:
        await_workers(client, 1)
        stats = drafted(client)
        (words,) = (one.cmdline() for one in workers() if one not in others and "worker" in one.cmdline())
    # --fixed-depth alone gives eight drafts a round. Here there is one, or a few after a hit of working ahead.
    assert stats["drafted"] < 6 * stats["rounds"]
    assert float(words[words.index("--stop-below") + 1]) == 1
    assert words[words.index("--work-ahead") + 1] == "on"


@pytest.mark.expensive
def test_a_worker_on_two_ranks_works_ahead_and_passes_the_check(sibling_pair, packed_pair):
    def check(*options):
        return json.loads(CliRunner().invoke(app, ["check", address, "--timeout", "60", "--json", *options]).stdout)

    port, target, small = free_port(), str(sibling_pair.target), str(sibling_pair.drafter)
    with worker(sibling_pair, "--tp", "2", "--work-ahead", "on", "--http-port", str(port)) as address:
        with verifier("spark", sibling_pair, "--worker", address, method="draft_model", model=small) as client:
            await_workers(client, 1)
            drafted(client)
            assert count(client, "dspark:worker_ahead_", f"http://127.0.0.1:{port}/metrics") > 0
        for report in (check(), check("--target", target, "--drafter", small)):
            assert (report["ok"], report["wire_version"], report["tap_layers"]) == (True, "2.1", [])
            assert report["draft_identity"] == open_target(small).identity()
        assert count(httpx, "dspark:worker_refus", f"http://127.0.0.1:{port}/metrics") == 0, "a check is no verifier"
        assert (
            "its drafter is a draft model"
            in check("--target", target, "--drafter", str(packed_pair.drafter))["problem"]
        )
        assert "the target is the same, but its drafter is" in check("--target", target, "--drafter", target)["problem"]


@pytest.mark.expensive
def test_a_remote_worker_with_another_tokenizer_works_ahead_on_two_ranks(stranger_pair):
    port, small = free_port(), str(stranger_pair.drafter)
    with (
        worker(stranger_pair, "--tp", "2", "--work-ahead", "on", "--http-port", str(port)) as address,
        verifier("spark", stranger_pair, "--worker", address, model=small) as client,
    ):
        await_workers(client, 1)
        drafted(client)
        assert count(client, "dspark:worker_ahead_", f"http://127.0.0.1:{port}/metrics") > 0


def test_the_request_of_a_killed_worker_is_taken_over(sibling_pair):
    others, options = workers(), ("--workers", "2", "--no-restart-worker")
    one_for_each = BODY | {"prompt": [BODY["prompt"]] * 2, "stream": True, "dspark_token_origins": True}
    with verifier("serve", sibling_pair, *options, model=str(sibling_pair.drafter)) as client:
        await_workers(client, 2)
        alone = client.post("/v1/completions", json=BODY | {"dspark_speculate": False}).json()["choices"][0]["text"]
        victim, pieces = next(one for one in workers() if one not in others), defaultdict(list)
        victim.suspend()  # so that its request cannot end before the kill
        try:
            with client.stream("POST", "/v1/completions", json=one_for_each) as stream:
                choices = (json.loads(line[6:])["choices"][0] for line in stream.iter_lines() if "{" in line)
                while len(pieces) < 2:
                    choice = next(choices)
                    pieces[choice["index"]].append(choice)
                victim.kill()
                for choice in choices:
                    pieces[choice["index"]].append(choice)
        finally:
            with suppress(psutil.NoSuchProcess):
                victim.kill()
        for own in pieces.values():
            assert "".join(choice["text"] for choice in own) == alone
            assert sum(sum(choice.get("dspark", {}).get("from_draft", ())) for choice in own) > TOKENS / 2
        assert count(client, "dspark:lease_takeovers_total") == 1


@pytest.mark.expensive_except("serve-*")
@pytest.mark.parametrize(
    ("name", "options", "config"), [("spark", (), {"method": "ngram"}), ("serve", ("--fixed-depth",), {})]
)
def test_copies_need_no_worker_and_are_what_a_model_without_a_drafter_gets(packed_pair, name, options, config):
    others = workers()
    with verifier(name, packed_pair, *options, **config) as client:
        drafted(client)
        assert workers() == others
