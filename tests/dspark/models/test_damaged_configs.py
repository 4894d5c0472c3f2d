"""Sizes in a config that compiled code cannot take, or that would cost all memory, are refused by name."""

import json

import pytest

from dspark.drafters.blocks.drafter_config import from_json
from dspark.drafters.blocks.shapes import check_drafter, drafter_shapes
from dspark.drafters.deepseek_v4 import config as v4_config
from dspark.drafters.deepseek_v4.checkpoint import V4Checkpoint
from dspark.hub.model_files import ModelFiles
from dspark.models.config import ModelConfigError
from dspark.models.families import from_hf
from dspark.random_models.tiny_pair import drafter_config, hf_config
from tests.dspark.drafters.deepseek_v4.checkpoints import CODED, as_published, write_shards
from tests.lab.damaged_files.containers import filled

SIZES = ("vocab_size", "hidden_size", "num_hidden_layers", "num_key_value_heads", "head_dim", "intermediate_size")
DRAFTER = drafter_config(from_hf(hf_config()), confidence_head=False)


@pytest.mark.parametrize("size", [-2, 1 << 24 | 2, [2]])
@pytest.mark.parametrize("field", SIZES)
def test_a_targets_size(field, size):
    with pytest.raises(ModelConfigError, match=f"^{field} "):
        from_hf(hf_config(**{field: size}))


def test_a_network_without_layers():
    for read, fields in ((from_hf, hf_config()), (from_json, DRAFTER.to_json())):
        with pytest.raises(ModelConfigError, match=r"^num_hidden_layers 0 must be positive"):
            read(fields | {"num_hidden_layers": 0})


def test_a_layout_makes_no_list_of_all_layers_first():
    fields = {"architectures": ["DFlashDraftModel"], "dflash_config": {"use_swa": True}, "num_hidden_layers": 1 << 60}
    with pytest.raises(ModelConfigError, match=r"^num_hidden_layers"):
        from_json(DRAFTER.to_json() | fields | {"markov_rank": 0})


def test_a_window_fits_an_integer_of_compiled_code():
    assert 1 << 32 < from_hf(hf_config("MistralForCausalLM", sliding_window=(1 << 64) + 2)).window(0) < 1 << 63


def test_a_confidence_head_that_the_config_denies_is_checked_too():
    weights = {name: filled("F32", shape) for name, shape in drafter_shapes(DRAFTER).items()}
    with pytest.raises(ModelConfigError, match=r"confidence_head\.proj\.weight has shape \(1, 3\)"):
        check_drafter(DRAFTER, weights | {"confidence_head.proj.weight": filled("F32", (1, 3))}, embedding=False)


@pytest.mark.parametrize("field", ["n_routed_experts", "hc_sinkhorn_iters", "sliding_window"])
def test_a_count_of_deepseek_v4(field):
    with pytest.raises(ModelConfigError, match=f"^{field} .* at most"):
        v4_config.from_json(CODED | {field: 1 << 40}, 3)


def test_experts_in_fp4_whose_last_scale_covers_too_few_inputs(tmp_path):
    fields = CODED | {"moe_intermediate_size": 48}
    write_shards(tmp_path, [as_published(v4_config.from_json(fields, 3))])
    (tmp_path / "config.json").write_text(json.dumps(fields))
    with pytest.raises(ModelConfigError, match=f"^{tmp_path}: .*w2.weight in FP4 cannot have 48 inputs"):
        V4Checkpoint(ModelFiles(tmp_path)).tensors()
