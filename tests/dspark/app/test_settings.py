"""Every option reaches the settings of the process that uses it.

The settings are built by keyword, so mypy finds a renamed field. These tests find a keyword that was left out.
"""

import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import typer

from dspark.app import cli
from dspark.app.options import binding
from dspark.app.serving import endpoints, model_setup, process_setup, standalone, verifier_setup, worker_setup
from dspark.errors import UserError
from dspark.startup.request import AUTO
from dspark.startup.settings import (
    AnswerMemoryOptions,
    DecodingOptions,
    DraftingOptions,
    HttpOptions,
    LinkOptions,
    ModelOptions,
    RequestGroups,
    WorkAhead,
    WorkerHttp,
)
from dspark.startup.settings.verifier import VerifierOptions
from dspark_spark.engine.settings import EngineSettings
from dspark_spark.requests.defaults import SamplingDefaults


def changed(group, **given):
    """Return the group with a distinct value in every field, whatever its type."""
    return group(**{name: f"the {name}" for name in group.__slots__} | given)


MODEL = changed(ModelOptions, threads=3, slots=5, max_context=100, kv_cache_tokens=200, max_num_batched_tokens=77)
DECODING = changed(DecodingOptions, request_groups=RequestGroups.TWO)
DRAFTING = changed(DraftingOptions, work_ahead=WorkAhead.ON)
LINK = LinkOptions(allow_v1=True)


def pair_with_chunk(tokens):
    return SimpleNamespace(engine=SimpleNamespace(prefill_chunk_tokens=lambda: tokens))


def assert_arrived(settings, *groups):
    names = set(dir(settings))
    for group in groups:
        expected = {name: str(getattr(group, name)) for name in group.__slots__ if name in names}
        assert expected
        assert {name: str(getattr(settings, name)) for name in expected} == expected


def test_options_reach_the_model_engine():
    assert_arrived(process_setup.engine_options(MODEL), MODEL)


def test_options_reach_the_verifier():
    options = changed(
        VerifierOptions, decoding=DECODING, drafting=DRAFTING, remembering=changed(AnswerMemoryOptions), link=LINK
    )
    settings = verifier_setup.spark_settings(standalone.resolve_model(MODEL, pair_with_chunk(77)), options)
    assert settings.engine.max_num_batched_tokens == 77
    assert_arrived(settings.engine, MODEL, DECODING)
    assert (settings.options, settings.model) == (options, MODEL)


def test_options_reach_the_worker(monkeypatch):
    monkeypatch.setattr(worker_setup, "check_device", lambda device: None)
    http, remembering = changed(WorkerHttp), changed(AnswerMemoryOptions)
    settings = worker_setup.worker_settings(MODEL, DRAFTING, LINK, http, Path("d"), "tcp://a:1", 1, remembering)
    assert_arrived(settings.engine_options, MODEL)
    assert (settings.model, settings.drafting, settings.remembering, settings.http) == (
        MODEL,
        DRAFTING,
        remembering,
        http,
    )
    assert (settings.slots, settings.allow_v1) == (MODEL.slots, LINK.allow_v1)


def test_options_reach_the_endpoint():
    http = changed(HttpOptions, served_model_name=["name", "alias"])
    settings = endpoints.endpoint_settings(http, SamplingDefaults(), {})
    assert settings.http == http
    assert settings.model_aliases == ("alias",)


def test_the_engine_has_the_defaults_that_are_served():
    pair = pair_with_chunk(EngineSettings().max_num_batched_tokens)
    model = standalone.resolve_model(ModelOptions(max_context=EngineSettings().max_context), pair)
    assert verifier_setup.engine_settings(model, DecodingOptions()) == EngineSettings(prefix_cache_gib=0)


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("", ModelOptions(threads=AUTO, slots=AUTO, max_context=AUTO, kv_cache_tokens=AUTO, prefix_cache_gib=AUTO)),
        ("--max-context auto", ModelOptions()),
        ("--prefix-cache-gib 0 --slots 8", ModelOptions(prefix_cache_gib=0, slots=8)),
    ],
)
def test_only_a_size_that_is_left_open_is_auto(words, expected):
    seen = []

    def run(options: ModelOptions):
        seen.append(options)

    app = typer.Typer()
    app.command()(binding.command(run))
    app(words.split(), standalone_mode=False)
    assert seen == [expected]


def test_a_kv_cache_for_less_than_one_request_is_refused():
    with pytest.raises(UserError, match=r"--kv-cache-tokens 100 .* at least 2048"):
        model_setup.describe(ModelOptions(kv_cache_tokens=100, max_context=2048))


def test_a_field_that_is_named_by_a_stale_string_is_refused():
    with pytest.raises(TypeError, match="renamed_field"):
        binding.arguments(ModelOptions(), without=["renamed_field"])


@pytest.mark.parametrize(
    ("words", "remedy"),
    [
        ("--workers tcp://10.0.0.7:7777", "address goes with --worker"),
        ("--workers 17", "0 to 16"),
        ("--workers-file f --worker a", "leave out --worker$"),
        ("--workers-file f --workers 1", "leave out --workers"),
        ("--workers-file f --invite", "leave out --invite"),
    ],
)
def test_serve_explains_options_for_workers_that_do_not_go_together(words, remedy, monkeypatch):
    monkeypatch.setattr("dspark.process.output.logs.configure", lambda *_: None)
    with pytest.raises((typer.BadParameter, UserError), match=remedy):
        typer.main.get_command(cli.app).main(["serve", *words.split()], standalone_mode=False)


LIST_MODULES = """
import sys
from dspark.app import cli
from dspark.app.serving import endpoints

endpoints.serve_endpoint = lambda *_: print("modules:", *sys.modules)
cli.main()
"""


@pytest.mark.system
def test_plain_serving_imports_neither_the_launcher_nor_the_work_of_paired_machines(packed_pair):
    words = ["serve", packed_pair.target, "--port", "0", "--speculative-config", packed_pair.speculative()]
    output = subprocess.run([sys.executable, "-c", LIST_MODULES, *words], capture_output=True, text=True, check=True)
    modules = output.stdout.partition("modules:")[2].split()
    assert "dspark_spark.build" in modules
    needless = [name for name in modules if name.startswith(("dspark.app.launcher", "dspark.app.pairing."))]
    assert [name for name in needless if not name.startswith("dspark.app.pairing.network")] == []
