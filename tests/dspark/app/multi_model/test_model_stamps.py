"""A gateway's model counts as changed when any of its own files has, even though the list of them is cached."""

import pytest

from dspark.app.multi_model import scan_cache
from dspark.app.multi_model.model_stamps import ModelStamps
from dspark.app.multi_model.offered_model import OfferedModel
from dspark.app.multi_model.options import ModelSection
from tests.dspark.hub.other_programs import put
from tests.dspark.images.text_model import write_model
from tests.support.tiny_vision import write_mmproj


@pytest.fixture
def watch(monkeypatch):
    """Return a function that watches a model, and returns a function that tells whether it has changed since."""
    monkeypatch.setattr(scan_cache, "SETTLED_AFTER_NS", -(10**18))  # even new files are cached

    def start(path, section=None):
        stamps = ModelStamps()
        model = OfferedModel("tiny", str(path), path, section=section)
        first_stamps = stamps.read(model)
        return lambda: stamps.read(model) != first_stamps

    return start


@pytest.mark.parametrize("name", ["tiny-Q8_0.gguf", "Q8_0/tiny-Q8_0.gguf"])
def test_a_new_or_replaced_encoder_is_a_change(watch, tmp_path, name):
    model = write_model(tmp_path / name)
    for seed in range(2):
        has_changed = watch(model)
        assert not has_changed()
        write_mmproj(tmp_path / "next", seed=seed).replace(tmp_path / "mmproj-F16.gguf")
        assert has_changed()


def test_an_encoder_whose_copy_ends_later_is_a_change(watch, tmp_path):
    encoder = put(tmp_path / "mmproj-F16.gguf")
    has_changed = watch(write_model(tmp_path / "tiny-Q8_0.gguf"))
    write_mmproj(encoder)
    assert has_changed()


def test_only_the_models_own_encoder_counts(watch, tmp_path):
    model = write_model(tmp_path / "tiny-Q8_0.gguf")
    named_encoder = write_mmproj(tmp_path / "eyes")
    has_changed = watch(model)
    has_changed_in_section = watch(model, ModelSection("tiny", mmproj=str(named_encoder)))
    write_model(tmp_path / "other-Q8_0.gguf", "Other")
    write_mmproj(tmp_path / "mmproj-other-F16.gguf")
    assert not has_changed_in_section()
    write_mmproj(tmp_path / "next", seed=1).replace(named_encoder)
    assert has_changed_in_section()
    assert not has_changed()


@pytest.mark.parametrize("name", ["chat_template.jinja", "1_Pooling/config.json", "tokenizer-compat/tokenizer.json"])
def test_a_file_that_a_checkpoint_has_lacked_is_a_change(watch, tmp_path, name):
    put(tmp_path / "model.safetensors")
    (tmp_path / "1_Pooling").mkdir()
    has_changed = watch(tmp_path)
    put(tmp_path / name)
    assert has_changed()
