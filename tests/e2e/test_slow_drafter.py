"""A named drafter that is slow to load delays the server's start, but does not end it."""

import json
import os

import pytest

from dspark.app.serving import model_setup, verifier_setup, worker_setup
from dspark.startup.settings import DecodingOptions, ModelOptions
from dspark.startup.settings.verifier import VerifierOptions
from dspark_spark.requests.defaults import SamplingDefaults
from tests.dspark.drafters.on_llama_cpp.served import Served
from tests.support.processes import wait_until

pytestmark = pytest.mark.system

WAIT_FOR_GATE = """
import pathlib, time
while not pathlib.Path(__file__).with_name("gate").exists():
    time.sleep(0.02)
"""


def test_the_server_answers_alone_and_takes_drafts_once_the_drafter_is_ready(
    packed_pair, tmp_path, monkeypatch, capsys
):
    options = ModelOptions(str(packed_pair.target), dtype="packed", threads=1, slots=1, max_context=128)
    speculative = json.dumps({"model": str(packed_pair.drafter)})
    model = model_setup.resolve(options, model_setup.describe(options), speculative, workers=1)
    fixed_depth = VerifierOptions(decoding=DecodingOptions(draft_deadline_ms=600_000, adaptive_depth=False))
    (tmp_path / "sitecustomize.py").write_text(WAIT_FOR_GATE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setattr(verifier_setup, "START_TIMEOUT_S", 0)

    with worker_setup.local_workers(model.child_options, model.pair, 1, restart=True) as workers:
        server = Served(
            verifier_setup.VerifierRunner(model, fixed_depth, SamplingDefaults(), workers).load(), model.pair
        )
        assert "warning: the drafter is still loading" in capsys.readouterr().out
        (alone,) = server.answers([1, 2, 3], tokens=16)
        (tmp_path / "gate").touch()
        link = server.spark.engine.link
        wait_until(lambda: link.pump() or link.up)
        (drafted,) = server.answers([1, 2, 3], tokens=16)
        link.close()
    assert drafted.tokens == alone.tokens
    assert drafted.rounds
