"""`--speculative-config`: parsing, resolution against a target, and identities of the pair."""

import json
from copy import replace
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file

from dspark.drafters.blocks.on_torch.drafter import DrafterCheckpoint
from dspark.drafters.blocks.stored_drafter import StoredDrafter
from dspark.models.config import DecoderConfig, ModelConfigError
from dspark.models.engines.on_torch.loading import read_weights
from dspark.models.families import from_hf
from dspark.random_models.tiny_pair import byte_tokenizer, hf_config, write_drafter, write_target
from dspark.startup.speculative import EMBEDDED_DRAFTER, SpeculativeConfig, parse, resolve
from dspark.targets.identity import token_map_hash, tokenizer_hash
from dspark.targets.source import GgufSource, open_target
from tests.conftest import TinyPair
from tests.support.drafts import compatibility

TARGET = from_hf(hf_config())


def test_what_vllm_users_write() -> None:
    config = parse('{"method": "dspark", "model": "/some/where", "num_speculative_tokens": 5}')
    assert config == SpeculativeConfig(method="dspark", model="/some/where", num_speculative_tokens=5)
    assert config.enabled
    assert (config.draft_temperature, config.draft_support) == (None, None)


def test_all_fields() -> None:
    config = parse('{"method": "dspark", "draft_temperature": 0.7, "draft_support": 256}')
    assert (config.draft_temperature, config.draft_support, config.num_speculative_tokens) == (0.7, 256, None)
    assert config.enabled


@pytest.mark.parametrize(
    ("text", "named"),
    [
        ("", "the JSON"),
        ("{", "the JSON"),
        ("5", "the JSON"),
        ('{"method": "eagle"}', "method: .*dspark"),
        ('{"method": "dspark", "num_spec_tokens": 5}', "num_spec_tokens: there is no such field"),
        ('{"method": "dspark", "num_speculative_tokens": -1}', "num_speculative_tokens"),
        ('{"method": "dspark", "num_speculative_tokens": 33}', "num_speculative_tokens"),
        ('{"method": "dspark", "num_speculative_tokens": 2.5}', "num_speculative_tokens"),
        ('{"method": "dspark", "model": ""}', "model"),
        ('{"method": "dspark", "draft_temperature": -0.1}', "draft_temperature"),
        ('{"method": "dspark", "draft_support": 33}', "draft_support"),
    ],
)
def test_refusals_name_the_field(text: str, named: str) -> None:
    with pytest.raises(ModelConfigError, match=rf"^--speculative-config: {named}"):
        parse(text)


def config_for(pair: TinyPair, **fields: object) -> SpeculativeConfig:
    return parse(json.dumps({"method": "dspark", "model": str(pair.drafter), **fields}))


def test_the_default_depth_is_the_block(tiny_pair: TinyPair) -> None:
    resolved = resolve(config_for(tiny_pair), str(tiny_pair.target), TARGET)
    assert resolved is not None
    assert resolved.depth == resolved.config.max_depth == 4
    assert resolved.directory == tiny_pair.drafter
    assert (resolved.draft_temperature, resolved.draft_support) == (None, None)
    assert [resolved.support(t) for t in (0, 0.3, 0.84, 0.85, 1.0, 2.0)] == [1, 32, 32, 256, 256, 256]
    assert resolved.max_support == 256


@pytest.mark.parametrize("depth", [1, 3, 4])
def test_a_depth_up_to_the_block(tiny_pair: TinyPair, depth: int) -> None:
    speculative = config_for(tiny_pair, num_speculative_tokens=depth, draft_temperature=0.5, draft_support=16)
    resolved = resolve(speculative, str(tiny_pair.target), TARGET)
    assert resolved is not None
    assert (resolved.depth, resolved.draft_temperature, resolved.draft_support) == (depth, 0.5, 16)
    assert [resolved.support(t) for t in (0, 0.3, 1.0)] == [1, 16, 16]
    assert resolved.max_support == 16


def test_a_depth_past_the_block_is_refused(tiny_pair: TinyPair) -> None:
    with pytest.raises(
        ModelConfigError, match="num_speculative_tokens 5 is more than this drafter drafts: use 4 or less"
    ):
        resolve(config_for(tiny_pair, num_speculative_tokens=5), str(tiny_pair.target), TARGET)


def test_depth_zero_reads_nothing_of_the_drafter(tmp_path: Path) -> None:
    missing = tmp_path / "not" / "there"
    off = parse(json.dumps({"method": "dspark", "model": str(missing), "num_speculative_tokens": 0}))
    assert not off.enabled
    assert resolve(off, "any target", TARGET) is None
    (tmp_path / "broken").mkdir()
    (tmp_path / "broken" / "config.json").write_text("{")
    broken = off.model_copy(update={"model": str(tmp_path / "broken")})
    assert resolve(broken, "any target", TARGET) is None
    with pytest.raises(ModelConfigError, match=r"no config\.json"):
        resolve(off.model_copy(update={"num_speculative_tokens": 1}), "any target", TARGET)


def test_a_target_of_ones_own_needs_a_drafter_of_ones_own(tiny_pair: TinyPair) -> None:
    with pytest.raises(ModelConfigError, match=r"no drafter ships for this target.*dspark train"):
        resolve(parse('{"method": "dspark"}'), str(tiny_pair.target), TARGET)


def test_the_shipped_drafter_is_found_by_weights_and_not_by_name(embedded: GgufSource, tmp_path: Path) -> None:
    config, name = parse('{"method": "dspark"}'), "model.norm.weight"
    norm = dict(read_weights(embedded, frozenset({name})))[name].bfloat16()
    save_file({name: norm}, str(write_target(tmp_path) / "model.safetensors"))
    (tmp_path / "renamed.gguf").symlink_to(embedded.path)
    for target in (tmp_path, tmp_path / "renamed.gguf"):
        assert resolve(config, str(target), embedded.config).directory == EMBEDDED_DRAFTER
    save_file({name: norm * 1.01}, str(tmp_path / "model.safetensors"))
    with pytest.raises(ModelConfigError, match="no drafter ships"):
        resolve(config, str(tmp_path), embedded.config)


def test_the_embedded_target_has_a_drafter(embedded: GgufSource) -> None:
    resolved = resolve(parse('{"method": "dspark"}'), "embedded", embedded.config)
    assert resolved is not None
    assert resolved.directory == EMBEDDED_DRAFTER
    assert resolved.depth == resolved.config.max_depth
    checkpoint = DrafterCheckpoint(EMBEDDED_DRAFTER)
    assert checkpoint.tensors["lm_head.weight"].shape == (resolved.config.network.draft_vocab_size, 576)


def test_a_drafter_of_another_target_is_refused(tiny_pair: TinyPair) -> None:
    other: DecoderConfig = replace(TARGET, vocab_size=500)
    with pytest.raises(ModelConfigError, match="vocab_size is 288, the target's is 500"):
        resolve(config_for(tiny_pair), "other", other)


def test_both_roles_compute_the_same_identity(tiny_pair: TinyPair) -> None:
    def one() -> object:
        source = open_target(str(tiny_pair.target))
        checkpoint = DrafterCheckpoint(tiny_pair.drafter)
        return compatibility(source, source.tokenizer(), tiny_pair.drafter, checkpoint.config)

    assert one() == one()


def test_identity_separates_what_must_not_be_mixed(tiny_pair: TinyPair, tmp_path: Path) -> None:
    source = open_target(str(tiny_pair.target))
    config = DrafterCheckpoint(tiny_pair.drafter).config
    mine = compatibility(source, source.tokenizer(), tiny_pair.drafter, config)
    target = open_target(str(write_target(tmp_path / "target", seed=4)))
    other_target = compatibility(target, target.tokenizer(), tiny_pair.drafter, config)
    assert other_target.target_identity != mine.target_identity
    assert other_target.tokenizer_hash == mine.tokenizer_hash
    drafter = write_drafter(tmp_path / "drafter", tiny_pair.target, seed=9)
    other_drafter = compatibility(source, source.tokenizer(), drafter, config)
    assert other_drafter.draft_identity != mine.draft_identity
    assert other_drafter.token_map_hash == mine.token_map_hash
    assert mine.tap_layers == (0, 2)
    assert mine.tap_width == 64


def test_the_token_map_hash_is_of_target_ids(tiny_pair: TinyPair, tmp_path: Path) -> None:
    checkpoint = DrafterCheckpoint(tiny_pair.drafter)
    (tmp_path / "config.json").write_text(json.dumps(checkpoint.config.to_json()))
    before = token_map_hash(StoredDrafter(tiny_pair.drafter).draft_ids)
    tensors = load_file(str(tiny_pair.drafter / "model.safetensors"))
    tensors["d2t"][-1] += 1
    save_file(tensors, str(tmp_path / "model.safetensors"))
    assert token_map_hash(StoredDrafter(tmp_path).draft_ids) != before
    del tensors["d2t"]
    whole = {"vocab_size": 192, "mask_token_id": 0}
    (tmp_path / "config.json").write_text(json.dumps(checkpoint.config.to_json() | whole))
    save_file(tensors, str(tmp_path / "model.safetensors"))
    identity = token_map_hash(StoredDrafter(tmp_path).draft_ids)
    save_file(tensors | {"d2t": torch.zeros(192, dtype=torch.int64)}, str(tmp_path / "model.safetensors"))
    assert token_map_hash(StoredDrafter(tmp_path).draft_ids) == identity


def test_the_tokenizer_hash_is_of_the_pieces(tiny_pair: TinyPair, tmp_path: Path) -> None:
    tokenizer = open_target(str(tiny_pair.target)).tokenizer()
    other = write_target(tmp_path)
    assert tokenizer_hash(open_target(str(other)).tokenizer()) == tokenizer_hash(tokenizer)
    byte_tokenizer(300).save(str(other / "tokenizer.json"))
    assert tokenizer_hash(open_target(str(other)).tokenizer()) != tokenizer_hash(tokenizer)


def test_a_drafter_without_weights_has_no_identity(tiny_pair: TinyPair, tmp_path: Path) -> None:
    source = open_target(str(tiny_pair.target))
    config = DrafterCheckpoint(tiny_pair.drafter).config
    (tmp_path / "config.json").write_text(json.dumps(config.to_json()))
    with pytest.raises(ModelConfigError, match=r"has no model\.safetensors"):
        compatibility(source, source.tokenizer(), tmp_path, config)


@pytest.mark.parametrize("changed", ["target", "draft"])
def test_whole_digests_see_the_middle_of_a_file(tmp_path, changed):
    drafter = write_drafter(tmp_path / "draft", write_target(tmp_path / "target"))
    config = DrafterCheckpoint(drafter).config
    file = tmp_path / changed / "model.safetensors"
    weights = file.read_bytes()

    def identity(middle, whole):
        file.write_bytes(weights + bytes(1 << 20) + middle + bytes(1 << 20))
        source = open_target(str(tmp_path / "target"), whole)
        return getattr(compatibility(source, source.tokenizer(), drafter, config), f"{changed}_identity")

    assert identity(b"a", whole=True) != identity(b"b", whole=True)
    assert identity(b"a", whole=False) == identity(b"b", whole=False)
