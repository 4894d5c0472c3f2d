"""A field about an MTP head that dspark does not obey is refused."""

import json
from contextlib import nullcontext

import pytest

from dspark.drafters.mtp import kind
from dspark.drafters.mtp.stored import head_of
from dspark.drafters.on_llama_cpp import graph, known_keys
from dspark.errors import UserError
from dspark.models.files.gguf_source import GgufFile
from dspark.random_models import tiny_hybrid
from dspark.targets.outline import open_outline
from tests.dspark.drafters.on_llama_cpp import tiny
from tests.dspark.models.hybrid_files import write_gguf


def read_head(target):
    kind.read(kind.head_location(str(target)), open_outline(str(target)).config)


@pytest.mark.parametrize(
    ("changes", "named"),
    [
        ({}, None),
        ({"mtp_use_hidden_state_from_layer": 1}, "mtp.mtp_use_hidden_state_from_layer"),
        ({"rope_theta": 5}, "mtp.rope_theta"),
        ({"layer_types": ["sliding_attention"]}, "mtp.layer_types"),
    ],
)
def test_the_published_fields_pass_and_others_are_named(tmp_path, changes, named):
    target = tiny_hybrid.write(tmp_path / "target")
    published = {
        "hybrid": True,
        "layer_types": ["full_attention"],
        "mtp_use_hidden_state_from_layer": None,
        "num_hidden_layers": 1,
        "rope_theta": int(head_of(open_outline(str(target))).config.rope_theta),
    }
    config_json = json.loads((target / "config.json").read_text())
    config_json["text_config"] |= {"mtp": published | changes, "mtp_use_dedicated_embeddings": False}
    (target / "config.json").write_text(json.dumps(config_json | {"unsloth_fixed_mtp": True}))
    with pytest.raises(UserError, match=rf"\(text_config.{named}\).*config.json") if named else nullcontext():
        read_head(target)


def test_an_unknown_key_of_a_gguf_is_named_if_it_is_about_the_head(tmp_path):
    original = write_gguf(tiny_hybrid.write(tmp_path / "target"), tmp_path / "target.gguf")
    read_head(original)
    forked = tiny.rewritten(original, tmp_path / "forked.gguf", nextn_window=64, other_key=1)
    with pytest.raises(UserError, match=r"\(qwen35.nextn_window\).*forked.gguf"):
        read_head(forked)
    assert known_keys.find_unknown(graph.read(GgufFile(forked))) == ["qwen35.nextn_window"]
