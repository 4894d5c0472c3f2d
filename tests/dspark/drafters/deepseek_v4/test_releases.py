"""A worker says which of V4.1's releases it has."""

import hashlib
import logging

import pytest

from dspark.drafters.deepseek_v4 import releases
from dspark_workers.server import build
from tests.dspark.drafters.deepseek_v4.checkpoints import CODED_V41, write_model
from tests.support.settings import worker_settings

pytestmark = pytest.mark.system

FIRST_STAGE = "model-00006-of-00008.safetensors"


def test_a_worker_says_which_release_it_has(tmp_path, monkeypatch, caplog):
    def said():
        caplog.clear()
        with caplog.at_level(logging.INFO, "dspark"):
            build(worker_settings("tcp://127.0.0.1:1", str(tmp_path), None, slots=1))
        return caplog.text

    write_model(tmp_path, CODED_V41)
    assert "of an unknown release" in said()
    monkeypatch.setattr(releases, "SHARD", FIRST_STAGE)
    assert "of neither release" in said()
    monkeypatch.setitem(
        releases.RELEASES, hashlib.sha256((tmp_path / FIRST_STAGE).read_bytes()).hexdigest(), "org/Mine"
    )
    assert "the drafter is that of org/Mine:" in said()


@pytest.mark.parametrize(("digest", "name"), releases.RELEASES.items())
def test_a_shard_in_the_hubs_cache_is_not_read_for_that(tmp_path, digest, name):
    (tmp_path / releases.SHARD).symlink_to(digest)
    assert f"that of {name}:" in releases.described([tmp_path / releases.SHARD])
