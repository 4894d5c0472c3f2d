"""Which kind a drafter is, which models fit a target, and what drafts when nobody says."""

import json
import shutil
import socket

import pytest

from dspark.drafters import draft_model, third_party
from dspark.drafters.blocks import dspark_checkpoint
from dspark.drafters.kind import DraftChain, DraftPolicy, LoadSettings
from dspark.drafters.register import kind_of
from dspark.models.config import ModelConfigError, TargetSizes
from dspark.random_models.gguf_writer import new_gguf
from dspark.random_models.tiny_pair import write_target
from dspark.startup import drafter_choice, siblings
from dspark.startup.speculative import EMBEDDED_DRAFTER, PromptLookupSettings, parse, prompt_lookup_settings, resolve
from dspark.startup.worker_origin import WorkerOrigin
from dspark.targets.identity import token_map_hash, tokenizer_hash
from dspark.targets.outline import SourceOutline, open_outline
from dspark.targets.source import open_target
from dspark_proto import Lane


def identity(target, model):
    source = open_target(str(target))
    spec = resolve(parse(json.dumps({"model": str(model)})), str(target), source.config).config
    return spec.compatibility(source, tokenizer_hash(source.tokenizer()))


def test_a_model_without_a_method_is_recognised(tiny_pair):
    named = (tiny_pair.drafter, tiny_pair.target, "embedded", "small.gguf", "org/name:Q8_0", "facts.json", "nowhere")
    kinds = [dspark_checkpoint, *[draft_model] * 4, third_party, dspark_checkpoint]
    assert [kind_of(str(where)) for where in named] == kinds


@pytest.mark.parametrize(
    ("config", "message"),
    [
        ({"method": "medusa"}, "method: 'medusa' is unknown: .* use dflash, draft_model, dspark, eagle3, mtp, ngram"),
        ({"method": "draft_model"}, 'needs a "model"'),
        ({"method": "draft_model", "model": "nowhere"}, "^the draft model 'nowhere': no file or folder"),
        ({"method": "draft_model", "model": str(EMBEDDED_DRAFTER)}, "^the draft model .*Qwen3DSparkModel"),
        ({"model": "embedded", "num_speculative_tokens": 17}, "use 16 or less"),
        ({"method": "ngram", "model": "org/name"}, "model: the method ngram is prompt lookup"),
        ({"method": "suffix", "prompt_lookup_max": 4}, 'prompt_lookup_max: it belongs to "method": "ngram"'),
        ({"method": "ngram", "prompt_lookup_min": 5, "prompt_lookup_max": 4}, "prompt_lookup_min: it is larger"),
        ({"method": "ngram", "suffix_decoding_max_cached_requests": 10}, 'it belongs to "method": "suffix"'),
    ],
)
def test_what_does_not_fit_is_refused_by_name(tiny_pair, config, message):
    with pytest.raises(ModelConfigError, match=message):
        resolve(parse(json.dumps(config)), str(tiny_pair.target), open_target(str(tiny_pair.target)).config)


def test_vllms_fields_become_the_settings_of_prompt_lookup():
    def settings(beside=False, **config):
        return prompt_lookup_settings(parse(json.dumps(config)), beside)

    ngram = settings(model="ngram", num_speculative_tokens=5, prompt_lookup_min=3, prompt_lookup_max=4)
    assert ngram == PromptLookupSettings(depth=5, min_match_tokens=3, max_match_tokens=4)
    fields = {"max_tree_depth": 24, "max_spec_factor": 2.0, "min_token_prob": 0.3, "max_cached_requests": 0}
    suffix = settings(method="suffix", **{f"suffix_decoding_{name}": value for name, value in fields.items()})
    assert suffix == PromptLookupSettings(
        depth=24, max_match_tokens=24, drafts_per_token=2.0, min_acceptance_probability=0.3
    )
    assert (settings(method="dspark").searches_request_text, settings(True, method="dspark").searches_request_text) == (
        False,
        True,
    )
    assert settings(method="ngram", num_speculative_tokens=0) is None


@pytest.mark.parametrize(("target_size", "model_size"), [(288, 320), (320, 288)])
def test_vocabularies_may_be_padded_differently(tmp_path, target_size, model_size):
    target, model = (
        write_target(tmp_path / "t", vocab_size=target_size),
        write_target(tmp_path / "m", vocab_size=model_size),
    )
    smaller = target if target_size < model_size else model
    for folder in {target, model} - {smaller}:
        shutil.copy(smaller / "tokenizer.json", folder)
    assert (identity(target, model).vocab_size, identity(target, model).tap_layers) == (target_size, ())
    drafter = draft_model.load(model, open_target(str(target)), LoadSettings("cpu", "fp32", 1, 16))
    drafter.open(0, None)
    drafter.add_tokens(0, 0, [5, target_size - 1])
    chains = [DraftChain(0, 1, DraftPolicy(0, 1, Lane.GREEDY), [target_size - 1])]
    drafter.begin(chains)
    assert len(next(drafter.next_logits(chains)).logits) == len(drafter.draft_ids) == 288


def test_another_tokenizer_is_refused_only_where_the_targets_cannot_be_read(tiny_pair, tmp_path):
    assert identity(tiny_pair.target, "embedded").token_map_hash == token_map_hash(range(288))
    target = shutil.copytree(tiny_pair.target, tmp_path / "target")
    (target / "tokenizer.json").rename(target / "tokenizer.model")
    outline = open_outline(str(target))
    with pytest.raises(ModelConfigError, match=r"draft model embedded has another tokenizer .* no tokenizer.json"):
        draft_model.read("embedded", outline.config).compatibility(outline, tokenizer_hash(outline.tokenizer()))


def test_other_weights_are_another_drafter(tiny_pair, tmp_path):
    first, second = (identity(tiny_pair.target, write_target(tmp_path / str(seed), seed)) for seed in (1, 2))
    assert first.draft_identity != second.draft_identity


def chosen(target, config="{}"):
    said = []
    return drafter_choice.choose(parse(config), str(target), said.append)[0], said


def with_sibling(monkeypatch, name):
    monkeypatch.setattr(siblings, "SIBLINGS", (siblings.SiblingDraftModel(str(name), 1234, ((288, 64, 4),)),))


def test_the_drafter_that_ships_comes_first():
    config, (line,) = chosen("embedded")
    assert config.model == str(EMBEDDED_DRAFTER)
    assert "DSpark" in line


def test_a_sibling_comes_next_and_one_line_says_so(tiny_pair, tmp_path, monkeypatch):
    with_sibling(monkeypatch, write_target(tmp_path / "small", 3))
    config, (line,) = chosen(tiny_pair.target, '{"num_speculative_tokens": 3}')
    assert (config.model, config.num_speculative_tokens) == (str(tmp_path / "small"), 3)
    assert all(part in line for part in (config.model, "1,234 MB", "--drafter ORG/NAME"))
    assert drafter_choice.default_drafter(str(tiny_pair.target), "--drafter") == config.model


@pytest.fixture
def universal_model(stranger_pair, monkeypatch):
    """The tiny target counts as large."""
    monkeypatch.setattr(siblings, "MIN_LAYER_PARAMETERS", 1000)
    monkeypatch.setattr(
        siblings, "UNIVERSAL_DRAFT_MODEL", siblings.SiblingDraftModel(str(stranger_pair.drafter), 7, ())
    )
    return str(stranger_pair.drafter)


@pytest.mark.parametrize("sibling", [None, "missing"])
def test_without_a_sibling_a_model_with_other_tokens_drafts(tiny_pair, universal_model, monkeypatch, sibling):
    if sibling:
        with_sibling(monkeypatch, sibling)
    config, said = chosen(tiny_pair.target)
    assert config.model == universal_model == drafter_choice.default_drafter(str(tiny_pair.target), "--drafter")
    assert f"the draft model {universal_model} (a download of 7 MB)" in said[-1]
    assert any(line.startswith("warning") for line in said) == bool(sibling)


def test_a_verifier_without_workers_keeps_prompt_lookup_for_such_a_target(tiny_pair, universal_model):
    said = []
    config, _ = drafter_choice.choose(parse("{}"), str(tiny_pair.target), said.append, worker_origin=WorkerOrigin.NONE)
    assert (config.is_prompt_lookup, "needs a --worker" in said[0]) == (True, True)
    assert not drafter_choice.needs_worker(parse("{}"), str(tiny_pair.target), open_outline(str(tiny_pair.target)))


def test_a_sibling_that_cannot_be_had_is_a_warning_and_prompt_lookup_takes_over(tiny_pair, monkeypatch):
    with_sibling(monkeypatch, "missing")
    config, said = chosen(tiny_pair.target)
    assert (config.method, config.model) == ("suffix", None)
    assert said[-1].startswith("warning: drafts come from prompt lookup")


@pytest.fixture
def gated(hub, monkeypatch):
    """The sibling is for those who have logged in, and its mirror for all."""
    monkeypatch.setattr(
        siblings, "SIBLINGS", (siblings.SiblingDraftModel("maker/Small", 1, ((288, 64, 4),), "open/Small"),)
    )
    hub.closed = ["/maker/"]

    def answer(request):
        is_closed = request.path.startswith(tuple(hub.closed)) and "Authorization" not in request.headers
        return (401, {"X-Error-Code": "GatedRepo"}) if is_closed else None

    hub.answer = answer
    return hub


def test_a_gated_sibling_gives_way_to_its_mirror(tiny_pair, gated):
    assert drafter_choice.default_drafter(str(tiny_pair.target), "--drafter") == "open/Small"
    open_target("open/Small")
    gated.asked.clear()
    config, (line,) = chosen(tiny_pair.target)
    assert (config.model, "open/Small (already downloaded)" in line, gated.asked) == ("open/Small", True, [])


@pytest.mark.parametrize("change", ["a login", "a day", "a worker"])
def test_a_refusal_is_remembered_until(tiny_pair, gated, monkeypatch, change):
    gated.closed.append("/open/")
    config, (line,) = chosen(tiny_pair.target)
    assert (config.method, "it is gated" in line, "dspark pull" in line) == ("suffix", True, True)
    gated.asked, gated.closed = [], []
    assert (chosen(tiny_pair.target)[0].method, gated.asked) == ("suffix", [])
    if change == "a login":
        monkeypatch.setenv("HF_TOKEN", "made up")
    elif change == "a day":
        monkeypatch.setattr("dspark.hub.hub.FAILURE_CACHE_S", 0)
    worker_origin = WorkerOrigin.USER if change == "a worker" else WorkerOrigin.NONE
    config, _ = drafter_choice.choose(parse("{}"), str(tiny_pair.target), print, worker_origin=worker_origin)
    assert config.model == "maker/Small"


def test_a_silent_hub_is_waited_for_once(tiny_pair, gated, monkeypatch):
    monkeypatch.setattr("dspark.hub.hub_api.TIMEOUT_S", 0.01)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        endpoint = f"http://127.0.0.1:{silent.getsockname()[1]}"
        monkeypatch.setattr("huggingface_hub.constants.ENDPOINT", endpoint)
        template = endpoint + "/{repo_id}/resolve/{revision}/{filename}"
        monkeypatch.setattr("huggingface_hub.constants.HUGGINGFACE_CO_URL_TEMPLATE", template)
        assert [chosen(tiny_pair.target)[0].method for _ in range(2)] == ["suffix"] * 2
        silent.setblocking(False)
        silent.accept()[0].close()
        with pytest.raises(BlockingIOError):
            silent.accept()


def test_without_a_sibling_prompt_lookup_drafts(tiny_pair):
    config, (line,) = chosen(tiny_pair.target)
    assert config.is_prompt_lookup
    assert "dspark train" in line


@pytest.mark.parametrize("config", ['{"num_speculative_tokens": 0}', '{"method": "ngram"}', '{"model": "x"}'])
def test_a_choice_that_was_made_reads_nothing(config):
    assert chosen("no such target", config) == (parse(config), [])


@pytest.mark.parametrize(
    ("in_gguf", "in_directory", "sizes", "names"),
    [
        ("llama", "LlamaForCausalLM", (2048, 49152, 24), "SmolLM2-135M-Instruct"),
        ("llama", "LlamaForCausalLM", (960, 49152, 32), ""),
        ("qwen35", "Qwen3_5ForConditionalGeneration", (5120, 248320, 64), "Qwen3.5-0.8B SmolLM2-135M-Instruct"),
        ("smollm3", "SmolLM3ForCausalLM", (2048, 128256, 36), "SmolLM2-135M-Instruct"),
        ("llama", "LlamaForCausalLM", (2048, 128256, 16), ""),
        ("gemma3", "Gemma3ForConditionalGeneration", (3840, 262144, 48), "gemma-3-1b-it SmolLM2-135M-Instruct"),
        ("gemma4", "Gemma4UnifiedForConditionalGeneration", (3840, 262144, 48), "SmolLM2-135M-Instruct"),
    ],
)
def test_a_sibling_is_of_the_same_family_and_pays(tmp_path, in_gguf, in_directory, sizes, names):
    hidden, vocab, layers = sizes
    stated = {"architectures": [in_directory], "hidden_size": hidden, "vocab_size": vocab, "num_hidden_layers": layers}
    (tmp_path / "config.json").write_text(json.dumps(stated))
    with new_gguf(tmp_path / "m.gguf", in_gguf):
        pass
    of_gguf = SourceOutline(open_target(str(tmp_path / "m.gguf")), TargetSizes(*sizes, True))
    (tmp_path / "model.safetensors").touch()  # without weights, the folder would stand for its GGUF
    for outline in (of_gguf, open_outline(str(tmp_path))):
        assert [model.name.partition("/")[2] for model in siblings.list_draft_models(outline)] == names.split()


def test_no_two_siblings_have_one_target():
    sizes = [sizes for sibling in siblings.SIBLINGS for sizes in sibling.targets]
    assert len(sizes) == len(set(sizes))
