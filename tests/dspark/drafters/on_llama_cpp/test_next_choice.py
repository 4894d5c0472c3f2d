"""A companion file that dspark has chosen never makes a start fail, and the next choice follows an unusable one."""

import shutil
from copy import replace
from types import SimpleNamespace

import gguf
import numpy as np
import pytest

from dspark.app.pairing.drafting_guests import DraftingGuests
from dspark.app.pairing.network.host import GuestState
from dspark.app.serving import common_kv, model_setup, pinned_names
from dspark.app.storage import pulling
from dspark.drafters.on_llama_cpp import kind, weight_check
from dspark.errors import UserError
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.engines.llama_cpp import llama_install, probe
from dspark.models.files import kept_files
from dspark.models.files.gguf_container import GgufContainer
from dspark.startup import drafter_choice, siblings, steps
from dspark.startup.drafter_choice import CompanionTerms
from dspark.startup.memory_use import MemoryAmount
from dspark.startup.settings import ModelOptions
from dspark_proto.join.messages import Status
from tests.dspark.drafters.on_llama_cpp import tiny
from tests.dspark.drafters.on_llama_cpp.companions import choose, cut_off, edit, quantised
from tests.dspark.drafters.on_llama_cpp.served import letters
from tests.dspark.drafters.packed_serving import served_with_worker
from tests.dspark.hub.local_hub import hub  # noqa: F401

DSPARK = "dspark-llama-F32.gguf"
DFLASH = "dflash-llama-F32.gguf"
ON_HUB = "org/Tiny:F32"
FREE = MemoryAmount(8 << 30)
for_another_target = edit(embedding_length=128)
with_nans = edit(lambda tensors: tensors | {"blk.0.ffn_up.weight": tensors["blk.0.ffn_up.weight"] * np.nan})


def with_draft_ids(value):
    def change(tensors):
        letters = np.array(tiny.LETTERS)
        heads = {"output.weight": tiny.LAST[letters], "markov_w2.weight": tensors["markov_w2.weight"][letters]}
        return tensors | heads | {"d2t": value(letters.astype(np.int64))}

    return edit(change)


@pytest.fixture
def target(files, tmp_path, monkeypatch):
    """A target with a DSpark and a DFlash companion, on a machine without llama.cpp."""
    monkeypatch.setenv("DSPARK_LLAMA_CPP", "0")
    (tmp_path / "models").mkdir()
    for file in (*files("dspark"), files("dflash")[1]):
        shutil.copy(file, tmp_path / "models")
    return tmp_path / "models" / "llama-F32.gguf"


@pytest.fixture
def start(monkeypatch):
    """A function that runs a server's steps up to the load, and returns the pair and the printed lines."""

    def start(target, speculative="{}", **how):
        said = []
        monkeypatch.setattr(model_setup, "say", said.append)
        monkeypatch.setattr(common_kv, "say", said.append)
        options = ModelOptions(str(target), engine="packed", dtype="packed", threads=1)
        return model_setup.resolve(
            options, model_setup.describe(options), speculative, workers=1, free=FREE, **how
        ).pair, said

    return start


def publish(hub, target):  # noqa: F811
    hub.files = {file.name: file.read_bytes() for file in target.parent.iterdir()}


def warnings_in(said):
    return [line for line in said if line.startswith("warning: the target's own")]


@pytest.mark.parametrize("is_on_hub", [False, True])
def test_a_companion_drafts_its_whole_block_if_more_is_asked_for(is_on_hub, target, start, hub):  # noqa: F811
    publish(hub, target)
    pair, said = start(ON_HUB if is_on_hub else target, '{"num_speculative_tokens": 6}')
    assert (pair.companion_method, pair.drafter.depth, pair.lookup_settings(True).depth) == ("dspark", 4, 6)
    assert "this drafter proposes at most 4 drafts in a round, and not 6" in said


@pytest.mark.parametrize("change", ["the folder moves", "the model moves", "the companion is deleted"])
def test_a_restarted_worker_gets_the_companion_that_was_found(change, target, start):
    with kept_files.keeping():
        pair, _ = start(target)
        pinned_names.keep_drafter(pair.drafter)
        first_identity = pair.drafter.config.compatibility(pair.outline, bytes(32)).draft_identity
        if change == "the companion is deleted":
            target.with_name(DSPARK).unlink()
        else:
            moved = target.parent if change == "the folder moves" else target
            moved.rename(moved.with_name("moved"))
        _, name = pinned_names.locate_models(["--drafter", pinned_names.of_drafter(pair.drafter)])
        for spec in (pair.drafter.config, kind.read(name, pair.outline.config)):
            assert spec.compatibility(pair.outline, bytes(32)).draft_identity == first_identity


def test_a_named_companion_is_still_refused_a_larger_depth(target, start):
    with pytest.raises(UserError, match="more than this drafter drafts"):
        start(target, f'{{"model": "dspark:{target.as_posix()}", "num_speculative_tokens": 6}}')


def test_a_companion_with_other_blocks_than_the_option_gives_is_passed_over(target, start):
    assert start(target, draft_block_size=4)[0].companion_method == "dspark"
    pair, said = start(target, draft_block_size=9)
    assert pair.drafter is None
    assert ["leave --draft-block-size out" in line for line in warnings_in(said)] == [True, True]


@pytest.mark.parametrize("is_too_large", [False, True])
def test_a_refused_companion_is_downloaded_at_no_start(is_too_large, target, start, hub, monkeypatch):  # noqa: F811
    def footprint(spec, options, real=kind.GraphSpec.footprint):
        found = real(spec, options)
        return replace(found, weight_bytes=1 << 40) if spec.graph.drafter_type.name == "DSPARK" else found

    if is_too_large:
        monkeypatch.setattr(kind.GraphSpec, "footprint", footprint)
    else:
        for_another_target(target.with_name(DSPARK))
    publish(hub, target)
    for _ in range(2):
        pair, said = start(ON_HUB)
        assert (pair.companion_method, len(warnings_in(said))) == ("dflash", 1)
        assert hub.downloads == [target.name, DFLASH]


def test_the_companion_of_a_cached_model_is_downloaded_only_after_the_plan(target, start, hub):  # noqa: F811
    publish(hub, target)
    start(ON_HUB, '{"method": "suffix"}')
    assert (choose(ON_HUB)[0].companion_method, hub.downloads) == ("dspark", [target.name])
    pair, _ = start(ON_HUB)
    assert hub.downloads == [target.name, DSPARK]
    assert pair.drafter.config.graph.file.path.read_bytes() == hub.files[DSPARK]
    hub.asked.clear()
    assert (start(ON_HUB)[0].companion_method, hub.asked) == ("dspark", [])


def test_a_failed_download_gives_the_next_choice(target, start, hub):  # noqa: F811
    publish(hub, target)
    hub.answer = lambda request: (404, {}) if request.name == DSPARK and not request.is_part else None
    pair, said = start(ON_HUB)
    assert (pair.companion_method, len(warnings_in(said))) == ("dflash", 1)
    assert hub.downloads == [target.name, DFLASH]


def test_a_workers_dtype_that_needs_llama_cpp_gives_the_next_choice(target, monkeypatch):
    pair, said = choose(target, terms=CompanionTerms(ModelEngineOptions(dtype="fp32")))
    assert (pair.drafter, len(warnings_in(said))) == (None, 2)
    assert not any("drafts come from the" in line for line in said)

    pair, said = choose(target)  # only the plan learns the options
    monkeypatch.setitem(drafter_choice.SHIPPED, drafter_choice.model_fingerprint(str(target)), target.parent / "absent")
    steps.fit(
        pair, ModelOptions(), said.append, worker_options=ModelEngineOptions(dtype="fp32"), worker_count=1, free=FREE
    )
    assert any("drafts come from the bundled DSpark drafter" in line for line in said)


@pytest.mark.parametrize(
    ("spoil", "words"),
    [
        (with_draft_ids(lambda ids: 0 * ids), "d2t is not"),
        (with_draft_ids(lambda ids: ids + tiny.VOCAB), "d2t is not"),
        (with_nans, "has NaNs or infinities"),
    ],
)
def test_damaged_weights_give_the_next_choice_with_a_plan_of_its_own(spoil, words, target, start):
    spoil(target.with_name(DSPARK))
    pair, said = start(target)
    (warning,) = warnings_in(said)
    assert words in warning
    assert pair.companion_method == "dflash"
    assert any(line.startswith("context:") for line in said[said.index(warning) :])


@pytest.mark.parametrize("format_name", ["F16", "BF16", "Q8_0", "Q5_0", "Q5_1", "Q4_0", "Q4_1"])
def test_one_nan_is_found_in_any_format(format_name, files, tmp_path):
    path = quantised(files("dspark")[1], tmp_path / "drafter.gguf", format_name)
    weight_check.check_finite(GgufContainer(path))
    tensor = next(one for one in gguf.GGUFReader(path, "r+").tensors if one.name == "blk.1.ffn_up.weight")
    block_bytes = gguf.GGML_QUANT_SIZES[tensor.tensor_type][1]
    tensor.data.reshape(-1).view(np.uint8)[-block_bytes:][:2] = 0xFF
    with pytest.raises(UserError, match=r"blk\.1\.ffn_up\.weight in .* has NaNs"):
        weight_check.check_finite(GgufContainer(path))


@pytest.mark.parametrize(
    ("spoil", "is_on_hub"),
    [(for_another_target, False), (cut_off, False), (with_nans, False), (for_another_target, True)],
)
def test_the_second_file_of_a_method_follows_the_first(spoil, is_on_hub, target, start, hub):  # noqa: F811
    second = shutil.copy(target.with_name(DSPARK), target.with_name("dspark-llama-Q8_0.gguf"))
    spoil(target.with_name(DSPARK))
    publish(hub, target)
    pair, said = start(ON_HUB if is_on_hub else target)
    (warning,) = warnings_in(said)
    assert DSPARK in warning
    as_worker_reads = kind.read(pair.drafter.directory.as_posix(), pair.outline.config)
    assert as_worker_reads.graph.file.path.read_bytes() == second.read_bytes()


def test_llama_cpp_computes_the_companions_that_the_packed_engine_cannot(target, files, start, monkeypatch):
    probed = []
    monkeypatch.setattr(llama_install, "obstacle", lambda: None)
    monkeypatch.setattr(probe, "check_drafter", lambda target, drafter, *_, **__: probed.append(drafter.name))
    target.with_name(DSPARK).unlink()
    edit(**{"rope.dimension_count": 16})(target.with_name(DFLASH))
    shutil.copy(files("eagle3")[1], target.parent)
    for method in ("dflash", "eagle3"):
        pair, said = choose(target)
        assert (pair.companion_method, pair.in_process, warnings_in(said)) == (method, None, [])
        target.with_name(probed.pop()).unlink()


@pytest.mark.system
@pytest.mark.usefixtures("with_llama_cpp")
def test_eagle3_in_a_worker_drafts_for_a_target_on_the_packed_engine(files):
    target, _ = files("eagle3")
    pair, _ = choose(target)
    with served_with_worker(target, pair.drafter.directory, dtype="packed", drafter_engine="auto") as server:
        assert server.answers(letters(1, 9))[0].last.stats.accepted


def test_a_server_with_guests_prefers_the_companion_to_a_draft_model_and_the_bundled_drafter(target, monkeypatch):
    monkeypatch.setattr(siblings, "sibling_of", lambda _: siblings.SiblingDraftModel(str(target), download_mb=0))
    monkeypatch.setitem(drafter_choice.SHIPPED, drafter_choice.model_fingerprint(str(target)), target.parent / "absent")
    pair, said = choose(target, terms=CompanionTerms(has_guests=True))
    assert pair.companion_method == "dspark"
    assert not any(line.startswith("warning") for line in said)


def test_the_host_logs_once_why_a_guest_cannot_draft(target, caplog):
    guest = GuestState("laptop", b"key", "127.0.0.1", status=Status(task=5, phase="failed", reason="no llama.cpp"))
    host = SimpleNamespace(guests=[guest], task=SimpleNamespace(number=5), endpoint_for=print)
    list_guests = DraftingGuests(host, choose(target)[0])
    list_guests()
    list_guests()
    (line,) = caplog.messages
    assert line.startswith("laptop cannot draft: no llama.cpp (name another drafter")


def test_a_refused_companion_is_not_chosen_again_in_a_folder_with_its_methods_name(target, start):
    with_nans(target.with_name(DSPARK))
    folder = target.parent.rename(target.parent.with_name("dspark"))
    pair, said = start(folder / target.name)
    assert pair.companion_method == "dflash"
    assert sum("has NaNs" in line for line in said) == 1


def test_pull_also_fetches_the_drafter_of_a_separate_worker(target, monkeypatch):
    downloaded = []
    monkeypatch.setattr(steps, "download", lambda pair, say: downloaded.append(pair.companion_method))
    described = choose(target)[0].target
    pulling._download(described.located, described, with_drafter=True)
    assert downloaded == [None, "dspark"]
