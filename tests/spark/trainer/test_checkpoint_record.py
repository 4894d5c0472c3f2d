"""A replica's record of its checkpoint counts only for the same weights of the start."""

import pytest

from dspark.app.serving import checkpoint_record
from dspark.errors import UserError

RECORD = checkpoint_record.CheckpointRecord("first", "new", 3, "step-3")


@pytest.fixture(autouse=True)
def record_file(tmp_path, monkeypatch):
    monkeypatch.setenv(checkpoint_record.FILE_VARIABLE, str(tmp_path / "record"))
    return tmp_path / "record"


def test_another_model_does_not_inherit_the_checkpoint():
    assert checkpoint_record.read("first") is None
    checkpoint_record.write(RECORD)
    assert checkpoint_record.read("first") == RECORD
    assert checkpoint_record.read("another model") is None


def test_a_damaged_record_is_not_taken_for_the_weights_of_the_start(record_file):
    record_file.write_text("{")
    with pytest.raises(UserError, match="delete it"):
        checkpoint_record.read("first")
