"""A replica's record of its checkpoint counts only within its launch, and for the same weights of the start."""

import pytest

from dspark.app.serving import checkpoint_record
from dspark.errors import UserError

RECORD = checkpoint_record.CheckpointRecord("first", "new", 3, "step-3")


@pytest.fixture
def launch(tmp_path, monkeypatch):
    def set_launch(launch_id):
        for name, value in checkpoint_record.make_variables(str(tmp_path / "record"), launch_id).items():
            monkeypatch.setenv(name, value)

    return set_launch


def test_another_launch_or_model_does_not_inherit_the_checkpoint(launch):
    launch("one")
    assert checkpoint_record.read("first") is None
    checkpoint_record.write(RECORD)
    assert checkpoint_record.read("first") == RECORD
    assert checkpoint_record.read("another model") is None
    launch("two")
    assert checkpoint_record.read("first") is None


def test_a_damaged_record_is_not_taken_for_the_weights_of_the_start(launch, tmp_path):
    launch("one")
    (tmp_path / "record").write_text("{")
    with pytest.raises(UserError, match="delete it"):
        checkpoint_record.read("first")
