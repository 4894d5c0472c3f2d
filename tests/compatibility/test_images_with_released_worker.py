"""A worker of a release that knew no images drafts for today's verifier after images."""

import json
import subprocess
from random import Random

import pytest

from dspark.app.serving import model_setup, verifier_setup
from dspark.startup.settings import DecodingOptions, DraftingOptions, ModelOptions
from dspark.startup.settings.verifier import VerifierOptions
from dspark_spark.engine.api import GenerateRequest, SamplingParams
from tests.compatibility.record_wire import started, unpack_release
from tests.lab.differential.models import MODELS
from tests.lab.differential.traffic import LETTER_IDS
from tests.support.processes import wait_until
from tests.support.rig import Reader
from tests.support.scripted_images import ScriptedEncoder, assemble

pytestmark = pytest.mark.system

RELEASE = "09af47bd"


def load_verifier(target, speculative, worker_address):
    options = ModelOptions(target, engine="packed", dtype="packed", threads=1, slots=2, max_context=500)
    model = model_setup.resolve(options, model_setup.describe(options), json.dumps(speculative), workers=0)
    decoding = DecodingOptions(adaptive_depth=False, draft_deadline_ms=60_000)
    verifier = VerifierOptions(
        decoding=decoding, drafting=DraftingOptions(copy=False), worker_addresses=[worker_address]
    )
    settings = verifier_setup.spark_settings(model, verifier)
    return verifier_setup.load_spark(model.pair, settings).engine


def answer(engine, parts, temperature=0.0, **fields):
    ids, images = assemble(parts)
    params = SamplingParams(temperature=temperature, max_tokens=40, ignore_eos=True, seed=5)
    reader = Reader()
    engine.submit(GenerateRequest("request", ids, params, images=images, **fields), reader.deltas.append)
    wait_until(lambda: reader.finish)
    assert reader.last.error is None
    return reader


@pytest.mark.slow
@pytest.mark.parametrize("name", ["dense-dspark", "recurrent-mtp", "window-draft_model"])
def test_a_released_worker_drafts_in_a_chat_with_images(tmp_path, name):
    try:
        release = unpack_release(tmp_path, RELEASE)
    except OSError, subprocess.CalledProcessError:
        pytest.skip("this checkout lacks the released commit")
    target, speculative = MODELS[name].write(tmp_path / "models")
    models = ("--target", target, "--drafter", speculative.get("model", f"mtp:{target}"))
    machine = ("--dtype", "fp32", "--threads", "1", "--max-context", "500", "--stop-below", "0")
    with started(release, "worker", *models, *machine, "--listen", "tcp://127.0.0.1:0") as address:
        engine = load_verifier(target, speculative, address)
        engine.start()
        try:
            wait_until(lambda: engine.link.up)
            encoder = ScriptedEncoder(engine.core.model.description.hidden_size)
            chat = Random(0).choices(LETTER_IDS, k=40)
            for turn in range(2):
                chat += [encoder.image(turn, (5, 3), (2, 4)), *Random(turn).choices(LETTER_IDS, k=20)]
                plain = answer(engine, chat, speculate=False, cache_salt="plain")
                greedy = answer(engine, chat)
                sampled = answer(engine, chat, temperature=0.7, lane="ratio")
                assert greedy.ids == plain.ids
                assert min(greedy.last.stats.accepted, sampled.last.stats.accepted) > 0
                chat += greedy.ids
            assert (engine.link.last_error, engine.link.counts.generation_bumps) == (None, 0)
        finally:
            engine.stop()
