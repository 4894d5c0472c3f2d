"""A stored LM head that differs from the embedding is used, although the config says that they are tied."""

import json
import shutil

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file

from dspark.drafters.blocks.stored_drafter import target_head
from dspark.models.engines import register
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.files.stored_tensor import as_floats
from dspark.models.segments import Segment
from dspark.targets.outline import is_tied, open_outline
from dspark.targets.source import open_target

WEIGHTS = "model.safetensors"


def tuned(source, folder, make_head, is_stated_tied=True):
    shutil.copytree(source, folder)
    tensors = {name: tensor.bfloat16() for name, tensor in load_file(source / WEIGHTS).items()}
    tensors["lm_head.weight"] = make_head(tensors["model.embed_tokens.weight"].clone())
    save_file(tensors, folder / WEIGHTS)
    config = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(json.dumps(config | {"tie_word_embeddings": is_stated_tied}))
    return str(folder)


def swap_last_rows(head):
    head[[-1, -2]] = head[[-2, -1]]
    return head


def logits(path, engine):
    model = register.choose(open_target(path), ModelEngineOptions(engine=engine, dtype="fp32", threads=1)).load(8)
    return model.forward(model.new_cache(1, 8), [Segment(0, 0, [3, 4, 5])]).logits.copy()


@pytest.mark.parametrize("engine", ["packed", "torch"])
def test_the_target_uses_a_trained_head(packed_pair, tmp_path, engine):
    found = logits(tuned(packed_pair.target, tmp_path / "tied", swap_last_rows), engine)
    assert np.array_equal(found, logits(tuned(packed_pair.target, tmp_path / "untied", swap_last_rows, False), engine))
    assert not np.array_equal(found, logits(tuned(packed_pair.target, tmp_path / "base", torch.clone), engine))


def test_a_drafter_borrows_it_also_from_an_outline(packed_pair, tmp_path):
    path = tuned(packed_pair.target, tmp_path / "tied", swap_last_rows)
    open_outline(path).write(tmp_path / "outline")
    wanted = load_file(tmp_path / "tied" / WEIGHTS)["lm_head.weight"].float().numpy()
    for name in (path, str(tmp_path / "outline")):
        assert np.array_equal(as_floats(target_head(open_outline(name))), wanted)


@pytest.mark.parametrize("make_head", [torch.clone, torch.Tensor.float, torch.zeros_like])
def test_a_copy_or_a_head_that_was_not_downloaded_leaves_the_model_tied(packed_pair, tmp_path, make_head):
    path = tuned(packed_pair.target, tmp_path / "tied", make_head)
    assert open_target(path).config.tied_embeddings
    assert is_tied(open_outline(path))
