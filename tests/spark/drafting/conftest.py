"""The parts of a rig for each kind of drafter, all packed."""

from copy import replace

import pytest

from dspark.drafters.blocks import dspark_checkpoint
from dspark.drafters.kind import LoadSettings
from dspark.random_models.tiny_pair import write_target_with_mtp_head
from dspark.targets.loading import load_for_serving
from dspark.targets.source import open_target
from tests.dspark.drafters.mtp.heads import parts_of
from tests.support.rig import load_parts, with_draft_model


@pytest.fixture(scope="module")
def block(packed_pair):
    source, parts = open_target(str(packed_pair.target)), load_parts(packed_pair.target, packed_pair.drafter)
    return replace(
        parts,
        model=load_for_serving(source, device="cpu", dtype="packed", threads=1)[0],
        load=lambda slots, length: dspark_checkpoint.load(
            packed_pair.drafter, source, LoadSettings("cpu", "packed", slots, length, 1)
        ),
    )


@pytest.fixture(scope="module")
def model(block, sibling_pair):
    return with_draft_model(block, sibling_pair.target, sibling_pair.drafter, depth=3)


@pytest.fixture(scope="module")
def translated(block, stranger_pair):
    return with_draft_model(block, stranger_pair.target, stranger_pair.drafter, depth=3)


@pytest.fixture(scope="module")
def head(tmp_path_factory):
    return parts_of(write_target_with_mtp_head(tmp_path_factory.mktemp("head"), max_position_embeddings=1024))
