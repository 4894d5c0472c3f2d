"""llama.cpp's options, from where they are written to the engine that gets them. It need not be installed."""

from copy import replace

import pytest
import typer
from typer.testing import CliRunner

from dspark.app import cli
from dspark.app.options import binding, llama_options
from dspark.app.serving import (
    cores,
    default_pair,
    endpoints,
    groups,
    process_setup,
)
from dspark.errors import UserError
from dspark.models.engines.engine import ALL_LAYERS, AUTO_LAYERS
from dspark.models.engines.llama_cpp import library
from dspark.models.engines.llama_cpp.setup import LlamaLoadSettings
from dspark.startup.settings import HttpOptions, ModelOptions
from dspark_workers.server import find_drafter

EVERYTHING = "-ngl 20 -ts 3/1 -ncmoe 4 -ctk q8_0 -ctv q4_0 -fa on"
FOR_TARGETS = "-b 4096 -ub 1024 -fit off --moe-cache-mib 3 --mmap-experts --spec-draft-n-max 2"
FOR_DRAFTS = "-ngld all -cmoed -ctkd bf16 -ctvd q5_1"


@pytest.fixture(scope="module")
def commands():
    return typer.main.get_command(cli.app).commands


@pytest.fixture
def machine_of(commands, monkeypatch):
    """What a role would go on with."""

    def stop(machine):
        raise StopIteration(machine)

    def run(role, *words):
        with pytest.raises(StopIteration) as stopped:
            commands[role].main(["m", *words], role, standalone_mode=False)
        return stopped.value.value

    monkeypatch.setattr(process_setup, "prepare", stop)
    monkeypatch.setattr(endpoints, "open_endpoint", lambda http, **_: endpoints.BoundEndpoint(http, []))
    monkeypatch.setattr("dspark.app.roles.public.register", lambda request, endpoint, target: endpoint)
    monkeypatch.setattr("dspark.process.output.logs.configure", lambda *_: None)
    return run


def setup_of(machine):
    return LlamaLoadSettings.of(process_setup.engine_options(replace(machine, threads=1)))


@pytest.mark.parametrize("role", ["serve", "spark", "worker"])
def test_each_role_takes_them_on_its_command_line_and_in_a_file(machine_of, role, tmp_path):
    (tmp_path / "c").write_text("ngl: 20\ntensor-split: 3/1\nn_cpu_moe: 4\nctk: q8_0\ncache-type-v: q4_0\nfa: on")
    assert setup_of(machine_of(role, *EVERYTHING.split())) == LlamaLoadSettings(20, (3, 1), 4, "q8_0", "q4_0", "on")
    assert machine_of(role, "--config", str(tmp_path / "c")) == machine_of(role, *EVERYTHING.split())


@pytest.mark.parametrize(
    ("words", "target", "draft"),
    [
        ("", AUTO_LAYERS, AUTO_LAYERS),
        ("--device cuda", AUTO_LAYERS, AUTO_LAYERS),
        ("--device cpu", 0, 0),
        ("--dtype bf16", None, None),
        ("-ngl 0", 0, AUTO_LAYERS),
        ("--gpu-layers all -ngld 3", ALL_LAYERS, 3),
        ("--device cpu -ngl -1", AUTO_LAYERS, 0),
    ],
)
def test_the_gpu_is_taken_unless_something_else_was_asked_for(machine_of, words, target, draft):
    machine = machine_of("serve", *words.split())
    assert (machine.n_gpu_layers, llama_options.for_local_worker(machine).n_gpu_layers) == (target, draft)


@pytest.mark.parametrize(
    ("words", "wanted"),
    [
        (FOR_TARGETS, LlamaLoadSettings(-1)),
        (EVERYTHING, LlamaLoadSettings(-1, (3, 1), 0, "f16", "f16", "on")),
        (
            f"{EVERYTHING} -cmoe {FOR_DRAFTS}",
            LlamaLoadSettings(-1, (3, 1), llama_options.EVERY_LAYER, "bf16", "q5_1", "on"),
        ),
    ],
)
def test_a_local_worker_gets_the_draft_models_values_and_not_the_targets(machine_of, words, wanted):
    own = llama_options.for_local_worker(machine_of("serve", *words.split()))
    arguments = binding.arguments(own, without=(*ModelOptions.TARGET_ONLY, *ModelOptions.DRAFT_ONLY, "target"))
    assert setup_of(machine_of("worker", *arguments)) == setup_of(own) == wanted


def test_a_worker_hands_them_to_the_engine_of_its_draft_model(sibling_pair, monkeypatch):
    seen = []
    monkeypatch.setattr(process_setup, "prepare", lambda machine: machine)
    monkeypatch.setattr(groups, "run_worker", lambda *given: seen.append(find_drafter(given[-1])[-1].options))
    words = ["worker", str(sibling_pair.target), "-md", str(sibling_pair.drafter), "-ngl", "2", "-ngld", "7", "-cmoe"]
    CliRunner().invoke(cli.app, words, catch_exceptions=False)
    assert [(one.n_gpu_layers, one.n_cpu_moe) for one in seen] == [(7, llama_options.EVERY_LAYER)]


@pytest.mark.parametrize(
    ("words", "said"),
    [("-ngl many", "'all' or 'auto'"), ("-ts 3,x", "such as 3,1"), ("-ts 0,0", "3,1"), ("-ctkd q3", "q8_0, q4_0")],
)
def test_a_wrong_value_is_told_the_right_ones(commands, words, said):
    with pytest.raises(typer.BadParameter, match=said):
        commands["serve"].make_context("serve", words.split())


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"n_gpu_layers": 99}, "--n-gpu-layers 99 needs the engine llama.cpp: .* not installed: .*install llama"),
        ({"engine": "llama.cpp"}, "--engine llama.cpp: .* not installed: .*install llama"),
        ({"engine": "packed", "cache_type_k": "q8_0"}, "--cache-type-k q8_0 does not go with --engine packed"),
        ({"engine": "torch", "n_cpu_moe": 2}, "--n-cpu-moe 2 does not go with --engine torch"),
    ],
)
def test_no_other_engine_ignores_them(monkeypatch, options, said):
    monkeypatch.delenv(library.SWITCH)
    monkeypatch.setattr(library, "obstacle", lambda: "llama-cpp-python is not installed")
    monkeypatch.setattr(cores, "prepare", lambda chosen: None)
    with pytest.raises(UserError, match=f"^{said}"):
        process_setup.prepare(ModelOptions("no such target", **options))
    process_setup.prepare(ModelOptions("no such target", n_gpu_layers=0, flash_attn="on"))


@pytest.mark.parametrize("options", [{"engine": "llama.cpp"}, {"n_gpu_layers": 99}])
def test_without_a_target_it_gets_the_default_that_is_a_gguf(options):
    machine, _ = default_pair.choose(
        ModelOptions(default_pair.TARGET, **options), HttpOptions(), "{}", lambda name: False
    )
    assert machine == ModelOptions("embedded", **options)


@pytest.mark.parametrize("role", ["serve", "spark"])
def test_a_verifier_takes_the_options_for_batches_and_experts(machine_of, role):
    options = machine_of(role, *FOR_TARGETS.split())
    assert (options.max_num_batched_tokens, options.fit) == (4096, "off")
    assert setup_of(options) == LlamaLoadSettings(
        -1, micro_batch_tokens=1024, moe_cache_bytes=3 << 20, maps_experts=True
    )
