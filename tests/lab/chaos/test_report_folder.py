"""A run does not overwrite another program's files in its --report folder."""

from types import SimpleNamespace

import pytest

from dspark.errors import UserError
from dspark.soak import load as soak
from tests.lab.chaos import run

pytestmark = pytest.mark.system


def test_a_result_of_the_user_s_stays(tmp_path):
    (tmp_path / "result.json").write_text("mine")
    options = SimpleNamespace(
        report=tmp_path, method="dspark", program="mixed", workers=2, seconds=60, fault_every_s=10, seed=1
    )
    with pytest.raises(UserError, match="would overwrite"):
        run.run(options, None, print)
    with pytest.raises(UserError, match="would overwrite"):
        soak.run(options, print)
    assert (tmp_path / "result.json").read_text() == "mine"
