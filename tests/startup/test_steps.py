"""Start-up runs one way: all is chosen and planned from headers, and only then are weights fetched from the hub."""

import json
import tempfile
from dataclasses import replace

import pytest

from dspark.app.options.settings import ModelOptions
from dspark.app.serving import roles
from dspark.models.config import ModelConfigError
from dspark.random_models import tiny_hybrid
from dspark.startup import drafter_choice, steps
from dspark.startup.plan import Memory
from dspark.startup.siblings import Sibling
from dspark.startup.speculative import model_mark, parse
from dspark.targets.identity import tokenizer_hash
from dspark.targets.outline import open_outline
from tests.models.gguf_files import write_gguf

MACHINE = ModelOptions("org/Tiny", dtype="fp32")


def publish(hub, folder):
    hub.files = {file.name: file.read_bytes() for file in folder.iterdir()}


def weights(hub):
    return [name for name in hub.downloads if name.endswith((".safetensors", ".gguf"))]


def fitted(speculative="{}", machine=MACHINE):
    return roles.fit(machine, steps.choose(roles.describe(machine), parse(speculative), print), workers=1)[1]


def hello(pair):
    return pair.drafter.config.compatibility(pair.outline, tokenizer_hash(pair.outline.tokenizer()))


@pytest.fixture
def sibling(monkeypatch):
    monkeypatch.setattr(drafter_choice, "small_models", lambda _: [Sibling("org/Small", 1, ())])


@pytest.mark.parametrize("drafter", ["sibling", "head"])
def test_nothing_is_downloaded_before_the_plan_and_all_is_whole_after_it(hub, tmp_path, monkeypatch, sibling, drafter):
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
    assert (hello(pair), pair.plan.context) == (hello(later), later.plan.context)


def test_a_checkpoint_of_the_hub_waits_for_the_plan_too(hub, tiny_pair):
    publish(hub, tiny_pair.drafter)
    pair = fitted(json.dumps({"model": "org/Drafter"}), ModelOptions(str(tiny_pair.target), dtype="fp32"))
    assert weights(hub) == []
    assert (steps.download(pair, print).drafter.directory / "model.safetensors").is_file()


@pytest.mark.parametrize("as_gguf", [False, True])
def test_the_headers_tell_which_drafter_ships_for_a_target(hub, tmp_path, monkeypatch, as_gguf):
    monkeypatch.setattr("dspark.hub.hollow_model.FIRST_BYTES", 500)
    original = tmp_path / "original"
    if as_gguf:
        write_gguf(original := tmp_path / "m-Q8_0.gguf")
        hub.files = {original.name: original.read_bytes()}
    assert (model_mark(roles.describe(MACHINE).outline), weights(hub)) == (model_mark(open_outline(str(original))), [])


def test_a_context_that_the_target_lacks_is_refused_before_its_download(hub):
    with pytest.raises(ModelConfigError, match="longer than the target's context"):
        fitted(machine=ModelOptions("org/Tiny", dtype="fp32", max_context=1 << 30))
    assert weights(hub) == []


def test_copies_stand_in_for_a_chosen_drafter_whose_download_fails(hub, sibling, capsys):
    chosen, named = fitted(), fitted(json.dumps({"model": "org/Small"}))
    hub.answer = lambda request: (403, {}) if "/Small/" in request.path else None
    assert steps.download(chosen, print).speculative.copies_only
    assert "copied from each request's own text instead, because the draft model org/Small" in capsys.readouterr().out
    with pytest.raises(ModelConfigError, match="the draft model org/Small"):
        steps.download(named, print)


def test_a_drafter_without_room_is_left_to_other_machines_if_there_are_any(hub, sibling):
    def with_memory(pair, size):
        options = roles.worker_options(MACHINE)
        return steps.fit(pair, roles.wishes_of(MACHINE), print, options, 16, free=Memory(size))

    pair, size = steps.choose(roles.describe(MACHINE), parse("{}"), print), 2**36
    while with_memory(pair, size).drafter:
        size = size * 9 // 10
    remote = with_memory(replace(pair, has_others=True), size)
    assert (remote.drafter, remote.drafts_here) == (pair.drafter, False)
    with roles.local_workers(MACHINE, remote, 1, restart=False) as workers:
        assert workers == []
