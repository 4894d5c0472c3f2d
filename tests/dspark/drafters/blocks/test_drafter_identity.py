"""A retrained checkpoint can keep a name in HELLO, and is still told apart where its bytes matter."""

import json
import shutil

import pytest

from dspark.app.serving import groups
from dspark.app.serving.placement import RankPlacement
from dspark.drafters.blocks import drafter_config
from dspark.drafters.blocks.handshake_name import handshake_name
from dspark.drafters.blocks.stored_drafter import StoredDrafter
from dspark.models.config import ModelConfigError
from dspark.models.files.weight_digests import file_digest
from dspark.random_models.tiny_pair import write_drafter
from dspark.startup.settings import LinkOptions, ParallelismOptions
from dspark.startup.speculative import DEFAULT_DRAFTER
from dspark.targets.source import open_target
from tests.support.drafts import compatibility
from tests.support.settings import worker_settings

NAMED = {"draft_identity": "support-bot", "token_map_hash": "ab" * 32}


def declare(directory, field):
    file = directory / "config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"handshake": field}))
    return directory


def name_of(directory, whole=False):
    return handshake_name(StoredDrafter(directory), whole)


def hello(pair, directory):
    source = open_target(str(pair.target))
    return compatibility(source, source.tokenizer(), directory, drafter_config.read(directory))


@pytest.fixture
def retrained(tiny_pair, tmp_path):
    return write_drafter(tmp_path / "retrained", tiny_pair.target, seed=9)


def test_a_retrained_checkpoint_answers_to_the_name_that_it_declares(tiny_pair, retrained):
    earlier = hello(tiny_pair, tiny_pair.drafter)
    assert hello(tiny_pair, retrained) != earlier
    declare(retrained, {"draft_identity": earlier.draft_identity, "token_map_hash": earlier.token_map_hash.hex()})
    assert hello(tiny_pair, retrained) == earlier


def test_the_default_drafters_config_names_any_weights_as_the_releases_do(retrained):
    declare(retrained, json.loads((DEFAULT_DRAFTER / "config.json").read_text())["handshake"])
    assert name_of(retrained) == name_of(DEFAULT_DRAFTER)
    assert name_of(retrained).draft_identity == "3885fba2afc62036e04db2b79643bff7d63ab47bf21eea42e255d8020983d5d4"


@pytest.mark.parametrize("whole", [False, True])
def test_a_copy_of_the_folder_that_0_3_0_shipped_keeps_its_name(tmp_path, whole):
    shutil.copy(DEFAULT_DRAFTER / "config.json", tmp_path)
    (tmp_path / "model.safetensors").symlink_to(DEFAULT_DRAFTER / "model.safetensors")
    assert name_of(declare(tmp_path, None), whole) == name_of(DEFAULT_DRAFTER, whole)


def test_digests_of_whole_files_still_tell_other_bytes_apart(retrained):
    own = name_of(retrained, whole=True)
    assert name_of(declare(retrained, NAMED), whole=True) == own
    declare(retrained, NAMED | {"whole_files": {own.draft_identity: "earlier"}})
    assert name_of(retrained, whole=True) == ("earlier", b"\xab" * 32)
    weights = retrained / "model.safetensors"
    weights.write_bytes(weights.read_bytes()[:-1] + bytes([weights.read_bytes()[-1] ^ 1]))
    assert name_of(retrained, whole=True).draft_identity == file_digest([weights], whole=True)


def test_ranks_compare_weights_and_not_names(tiny_pair, retrained, tmp_path, monkeypatch):
    class Joining(Exception):
        pass

    def stop(*arguments):
        raise Joining(arguments[-1])

    def facts(drafter):
        place = RankPlacement(ParallelismOptions(), 1, 2, 1, 2, "127.0.0.1", 1)
        settings = worker_settings("tcp://127.0.0.1:0", str(tiny_pair.target), declare(drafter, NAMED), max_context=64)
        with pytest.raises(Joining) as joining:
            groups.run_worker(place, LinkOptions(), settings)
        return joining.value.args[0]

    monkeypatch.setattr(groups, "_rank_process", stop)
    first, second = facts(shutil.copytree(tiny_pair.drafter, tmp_path / "first")), facts(retrained)
    assert [name for name in first if first[name] != second[name]] == ["--drafter (digest of its weights)"]


@pytest.mark.parametrize(
    ("field", "said"),
    [
        ("name", "handshake must be an object"),
        ({"draft_identity": "name"}, "with draft_identity and token_map_hash"),
        (NAMED | {"whole_file": {}}, "may have an object whole_files"),
        (NAMED | {"whole_files": ["x"]}, "may have an object whole_files"),
        (NAMED | {"whole_files": {"x": 1}}, "handshake.whole_files has 1"),
        (NAMED | {"draft_identity": ""}, "handshake.draft_identity has ''"),
        (NAMED | {"draft_identity": "x" * 97}, "give 1 to 96 printable"),
        (NAMED | {"draft_identity": "naïve"}, "give 1 to 96 printable"),
        (NAMED | {"token_map_hash": "ab"}, "handshake.token_map_hash has 'ab': give 64 hex digits"),
    ],
)
def test_a_bad_name_is_refused_with_file_and_field(retrained, field, said):
    with pytest.raises(ModelConfigError, match=f"retrained/config.json: .*{said}"):
        name_of(declare(retrained, field))
