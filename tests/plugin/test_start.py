"""What the plugin says before vLLM loads a model."""

import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from dspark.errors import UserError
from dspark.random_models import tiny_hybrid
from dspark.startup import drafter_choice
from dspark.startup.siblings import SiblingDraftModel
from dspark_spark.drafting.connect import connect
from dspark_vllm import versions
from dspark_vllm.options import PluginOptions, naming_fields_in_errors, parse
from dspark_vllm.pair import find_pair
from tests.dspark.drafters.blocks.outside_drafters import SECOND, DFlash

pytestmark = pytest.mark.system

ROOT = Path(__file__).parents[2]
WORKER = "tcp://127.0.0.1:7777"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"workers": []}, ': give either "workers"'),
        ({"workers_file": "pool"}, ': give either "workers"'),
        ({"worker": WORKER}, ".worker: unknown: did you mean workers"),
        ({"workers": ["http://127.0.0.1:7777"]}, ".workers: .*tcp://"),
        ({"workers": [WORKER, "127.0.0.1"]}, f".workers: {WORKER} .* twice"),
        ({"workers": [7777]}, ".workers.0: .*string"),
        ({"workers": "tls+" + WORKER}, ".workers: .*certificates"),
        ({"tap_memory_gib": float("inf")}, ".tap_memory_gib: .*finite"),
        ({"draft_support": "dense"}, ".draft_support: .*256"),
        ({"checkpoint_line": "two words"}, ".checkpoint_line: .*1 to 64 letters"),
        ({"tls_ca": "ca.pem"}, ".tls_certificate is missing"),
        ({"secret_file": "nowhere"}, ".secret_file: nowhere"),
        ({"secret_file": "~nobody-by-that-name/secret"}, ".secret_file: ~nobody-by-that-name"),
        ({"workers": [], "workers_file": "nowhere"}, ".workers_file nowhere"),
    ],
)
def test_a_wrong_option_is_named(options, message):
    with pytest.raises(UserError, match="^speculator_options" + message):
        parse({"workers": WORKER, **options}).check_files()


def spec(pair, depth=None, vocab=288, model=None, **options):
    target = SimpleNamespace(model=str(pair.target), revision=None, get_vocab_size=lambda: vocab)
    options = {"workers": WORKER, "drafter": str(pair.drafter), **options}
    return SimpleNamespace(
        speculator_options=options, target_model_config=target, model=model, num_speculative_tokens=depth
    )


def test_the_drafter_may_be_named_as_for_vllms_own_methods_and_gives_the_depth(tiny_pair):
    assert find_pair(spec(tiny_pair, drafter=None, model=str(tiny_pair.drafter))).drafter.depth == 4


def test_dflash_is_recognised_and_gives_taps_and_depth(tiny_pair, tmp_path):
    DFlash(tiny_pair.target, SECOND).save(tmp_path)
    drafter = find_pair(spec(tiny_pair, drafter=str(tmp_path))).drafter
    assert (drafter.config.target_layer_ids, drafter.depth) == ((0, 2), 7)


@pytest.mark.parametrize("named", [None, "mtp"])
def test_the_targets_mtp_head_is_named_or_chosen_and_needs_no_layer_of_vllm(tmp_path, named):
    hybrid = SimpleNamespace(target=tiny_hybrid.write(tmp_path), drafter=None)
    pair = find_pair(spec(hybrid, drafter=named))
    assert (str(pair.drafter.directory), pair.drafter.depth, pair.aux_layers) == (f"mtp:{tmp_path}", 3, [])


@pytest.mark.parametrize("field", ["drafter", "model", None])
def test_a_draft_model_is_named_or_chosen_as_a_worker_chooses(sibling_pair, monkeypatch, field):
    small, said = str(sibling_pair.drafter), []
    monkeypatch.setattr(drafter_choice, "list_draft_models", lambda target: [SiblingDraftModel(small, 1, ())])
    drafter = find_pair(
        spec(sibling_pair, **{"drafter": None} | ({field: small} if field else {})), said.append
    ).drafter
    assert (drafter.directory, drafter.config.target_layer_ids, drafter.depth) == (sibling_pair.drafter, (), 8)
    assert [small in line for line in said] == ([True] if field is None else [])


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"depth": 5}, "num_speculative_tokens 5 .* use 4 or less"),
        ({"drafter": None}, 'no drafter ships .* "drafter"'),
        ({"model": "another"}, "two drafters"),
        ({"drafter": "ngram"}, 'its own "method": "ngram"'),
        ({"drafter": "mtp"}, "MTP head"),
        ({"vocab": 200}, "speculator_options.target: .* 288 tokens"),
        ({"target": "/nowhere"}, "speculator_options.target '/nowhere'"),
    ],
)
def test_a_pair_that_does_not_fit_is_refused(tiny_pair, changes, message):
    with pytest.raises(UserError, match=message):
        find_pair(spec(tiny_pair, **changes))


@pytest.mark.parametrize(("gib", "message"), [(1e-6, "at least 0.001"), (1e6, "give less"), (1e12, "give less")])
def test_tap_memory_that_cannot_work_is_refused(tiny_pair, gib, message):
    pair = find_pair(spec(tiny_pair))
    with pytest.raises(UserError, match=f"speculator_options.tap_memory_gib .*{message}"), naming_fields_in_errors():
        connect(pair.target, pair.drafter, [], tap_memory_gib=gib).__enter__()


def test_only_an_errors_option_is_renamed_and_not_its_first_word():
    with pytest.raises(UserError, match=r"^target layers differ$"), naming_fields_in_errors():
        raise UserError("target layers differ")
    with pytest.raises(UserError, match=r"^speculator_options.workers_file w: gone$"), naming_fields_in_errors():
        raise UserError("gone", option="--workers-file", value="w")


def test_other_versions_of_vllm_are_named(caplog):
    versions.check("0.35.1+cu130")
    versions.check("0.36.0")
    assert caplog.text == ""
    for version in ("0.37.0", "0.1.dev1+gabc"):
        versions.check(version)
        assert f"tested with vLLM 0.35 or 0.36 only, and this is {version}" in caplog.text
    with pytest.raises(UserError, match=r"needs vLLM 0\.35 or 0\.36, and this is 0\.34\.0"):
        versions.check("0.34.0")


def test_only_a_pipeline_needs_asynchronous_scheduling():
    versions.check_pipeline(1, async_scheduling=False)
    versions.check_pipeline(2, async_scheduling=True)
    with pytest.raises(UserError, match=r"--pipeline-parallel-size 2 .* --async-scheduling"):
        versions.check_pipeline(2, async_scheduling=False)


def test_taps_are_refused_where_vllm_skips_layers_of_a_prompt():
    versions.check_taps(fast_prefill=False)
    with pytest.raises(UserError, match=r"--kv-sharing-fast-prefill.* leave that option out"):
        versions.check_taps(fast_prefill=True)


def test_the_entry_point_imports_nothing_heavy_and_survives_a_vllm_without_the_hook():
    code = "import sys, dspark_vllm; sys.modules['vllm'] = None; dspark_vllm.register(); print('numpy' in sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=True)
    assert done.stdout == "False\n"
    assert "install vLLM 0.35 or 0.36" in done.stderr


def test_the_reference_has_every_option():
    page = (ROOT / "docs/reference/vllm-plugin.md").read_text("utf-8")
    assert [name for name in PluginOptions.model_fields if f"`{name}`" not in page] == []


@pytest.mark.parametrize(("method", "warnings"), [("standard", 0), ("block", 0), ("synthetic", 1), ("fly", 1)])
def test_a_lossy_rejection_sampler_gets_one_warning(method, warnings, caplog):
    versions.warn_of_lossy_sampler.cache_clear()
    for _ in range(2):
        versions.warn_of_lossy_sampler(method)
    assert caplog.text.count(f"rejection_sample_method {method!r} is lossy") == warnings
