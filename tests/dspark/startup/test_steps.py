"""Start-up runs one way: all is chosen and planned from headers, and only then are weights fetched from the hub."""

import json
import re
import tempfile

import pytest

from dspark.app.serving import model_setup, process_setup, worker_setup
from dspark.models.config import ModelConfigError
from dspark.random_models import tiny_hybrid
from dspark.startup import drafter_choice, steps
from dspark.startup.memory_use import MemoryAmount
from dspark.startup.settings import ModelOptions
from dspark.startup.siblings import SiblingDraftModel
from dspark.startup.speculative import model_fingerprint, parse
from dspark.targets.identity import tokenizer_hash
from dspark.targets.outline import open_outline
from tests.dspark.models.gguf_files import write_gguf

MACHINE = ModelOptions("org/Tiny", dtype="fp32")


def publish(hub, folder):
    hub.files = {file.name: file.read_bytes() for file in folder.iterdir()}


def weights(hub):
    return [name for name in hub.downloads if name.endswith((".safetensors", ".gguf"))]


def fitted(speculative="{}", machine=MACHINE):
    return model_setup.fit(
        machine, steps.choose(model_setup.describe(machine), parse(speculative), print), workers=1
    ).pair


def hello(pair):
    return pair.drafter.config.compatibility(pair.outline, tokenizer_hash(pair.outline.tokenizer()))


@pytest.fixture
def sibling(monkeypatch):
    monkeypatch.setattr(drafter_choice, "list_draft_models", lambda _: [SiblingDraftModel("org/Small", 1, ())])


@pytest.mark.parametrize("drafter", ["sibling", "head"])
def test_nothing_is_downloaded_before_the_plan_and_all_is_whole_after_it(
    hub, tmp_path, monkeypatch, capsys, sibling, drafter
):
    if drafter == "head":
        publish(hub, tiny_hybrid.write(tmp_path / "hybrid"))
    monkeypatch.setattr(tempfile, "tempdir", str(scratch := tmp_path / "scratch"))
    scratch.mkdir()
    pair = fitted()
    assert (weights(hub), str(pair.drafter.directory)) == (
        [],
        {"sibling": "org/Small", "head": "mtp:org/Tiny"}[drafter],
    )
    pair = steps.download(pair, print)
    assert (len(weights(hub)), list(scratch.iterdir())) == (1 + (drafter == "sibling"), [])
    later = steps.download(fitted(), print)
    contexts = re.findall(r"context: [^;]+", capsys.readouterr().out)
    assert (hello(pair), contexts[0]) == (hello(later), contexts[1])


def test_a_checkpoint_of_the_hub_waits_for_the_plan_too(hub, tiny_pair):
    publish(hub, tiny_pair.drafter)
    pair = fitted(json.dumps({"model": "org/Drafter"}), ModelOptions(str(tiny_pair.target), dtype="fp32"))
    assert weights(hub) == []
    assert (steps.download(pair, print).drafter.directory / "model.safetensors").is_file()


@pytest.mark.parametrize("as_gguf", [False, True])
def test_the_headers_tell_which_drafter_ships_for_a_target(hub, tmp_path, monkeypatch, as_gguf):
    monkeypatch.setattr("dspark.hub.header_only_model.FIRST_BYTES", 500)
    original = tmp_path / "original"
    if as_gguf:
        write_gguf(original := tmp_path / "m-Q8_0.gguf")
        hub.files = {original.name: original.read_bytes()}
    assert (model_fingerprint(model_setup.describe(MACHINE).outline), weights(hub)) == (
        model_fingerprint(open_outline(str(original))),
        [],
    )


def test_a_context_that_the_target_lacks_is_refused_before_its_download(hub):
    with pytest.raises(ModelConfigError, match="longer than the target's context"):
        fitted(machine=ModelOptions("org/Tiny", dtype="fp32", max_context=1 << 30))
    assert weights(hub) == []


def test_prompt_lookup_replaces_a_chosen_drafter_whose_download_fails(hub, sibling, capsys):
    chosen, named = fitted(), fitted(json.dumps({"model": "org/Small"}))
    hub.answer = lambda request: (403, {}) if "/Small/" in request.path else None
    assert steps.download(chosen, print).speculative.is_prompt_lookup
    assert "from prompt lookup instead, because the draft model org/Small" in capsys.readouterr().out
    with pytest.raises(ModelConfigError, match="the draft model org/Small"):
        steps.download(named, print)


def test_prompt_lookup_replaces_a_chosen_drafter_that_no_engine_takes(hub, sibling, monkeypatch):
    def refuse(*_):
        raise ModelConfigError("no engine takes it")

    monkeypatch.setattr("dspark.drafters.draft_model.ModelSpec.engine", refuse)
    assert fitted().speculative.is_prompt_lookup
    with pytest.raises(ModelConfigError, match="no engine takes it"):
        fitted(json.dumps({"model": "org/Small"}))


def test_prompt_lookup_replaces_a_shipped_drafter_that_does_not_fit_the_target(hub, monkeypatch, capsys):
    """A fine-tune can have the final norm by which its base model is recognised, and yet a larger vocabulary."""
    monkeypatch.setattr(drafter_choice, "model_fingerprint", lambda _: next(iter(drafter_choice.SHIPPED)))
    assert fitted().speculative.is_prompt_lookup
    assert "warning: drafts come from prompt lookup instead" in capsys.readouterr().out


def test_a_drafter_without_room_is_left_to_other_machines_if_there_are_any(hub, sibling):
    def with_memory(pair, size, **more):
        options = process_setup.draft_engine_options(MACHINE)
        return steps.fit(
            pair,
            MACHINE,
            print,
            worker_options=options,
            worker_count=16,
            free=MemoryAmount(size),
            **more,
        )[0]

    pair, size = steps.choose(model_setup.describe(MACHINE), parse("{}"), print), 2**36
    while with_memory(pair, size).drafter:
        size = size * 9 // 10
    remote = with_memory(pair, size, has_remote_workers=True)
    assert (remote.drafter, remote.drafts_locally) == (pair.drafter, False)
    with worker_setup.local_workers(MACHINE, remote, 1, restart=False) as workers:
        assert workers == []
