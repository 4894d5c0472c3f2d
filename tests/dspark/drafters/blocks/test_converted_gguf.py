"""What llama.cpp's own converter makes of a checkpoint is read as that checkpoint.

DSPARK_TEST_LLAMA_CPP names the folder of `convert_hf_to_gguf.py`.
"""

import os
import subprocess
import sys
from dataclasses import asdict

import numpy as np
import pytest

from dspark.drafters.blocks.gguf_drafter import GgufDrafter
from dspark.drafters.blocks.stored_drafter import StoredDrafter
from dspark.drafters.on_llama_cpp import graph
from dspark.models.files.gguf_source import GgufFile
from dspark.models.files.stored_tensor import as_floats
from dspark.random_models.tiny_pair import write_drafter
from tests.dspark.drafters.blocks.outside_drafters import SECOND, DFlash, Gemma4, rewrite
from tests.support.tiny_variants import write_packable_target

SOURCES = os.environ.get("DSPARK_TEST_LLAMA_CPP")
pytestmark = [pytest.mark.slow, pytest.mark.skipif(not SOURCES, reason="llama.cpp is not named")]

CONVERT = """
import sys
import convert_hf_to_gguf, conversion.base

conversion.base.TextModel.get_vocab_base_pre = lambda self, tokenizer: "gpt-2"  # it knows no tiny tokenizer
conversion.base.TextModel._set_vocab_sentencepiece = conversion.base.TextModel._set_vocab_gpt2
target, *drafters = sys.argv[1:]
for drafter in drafters:
    sys.argv[1:] = [drafter, "--target-model-dir", target, "--outtype", "f32", "--outfile", drafter + ".gguf"]
    convert_hf_to_gguf.main()
"""
WINDOWS = {"layer_types": ["sliding_attention", "full_attention"], "use_sliding_window": True, "sliding_window": 9}
SCALES = {"input_embedding_scale": 2.0, "output_multiplier": 0.5, "final_logit_softcapping": 8.0}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("converted")
    target = write_packable_target(folder / "target")
    drafters = [
        write_drafter(folder / "dspark", target),
        DFlash(target, **WINDOWS, is_causal=True).save(folder / "dflash"),
        DFlash(target, SECOND | SCALES).save(folder / "dflash2"),
        Gemma4().save(folder / "gemma"),
    ]
    # The converter refuses Gemma's soft cap, and needs the sizes as earlier releases of transformers wrote them.
    sizes = {"global_head_dim": 32, "num_global_key_value_heads": 1}
    rewrite(folder / "gemma", lambda raw: raw | sizes | {"final_logit_softcapping": None})
    rewrite(folder / "gemma", lambda raw: {key: raw[key] for key in raw.keys() - {"model_type", "per_layer_config"}})
    subprocess.run([sys.executable, "-B", "-c", CONVERT, target, *drafters], cwd=SOURCES, check=True)
    return folder


def comparable(config):
    """Leave out what a GGUF does not state, and what has no effect."""
    fields = asdict(config) | {"rms_eps": np.float32(config.rms_eps)}
    fields["window_slides"] = config.window_slides and bool(config.windows)
    fields["confidence_with_markov"] = config.confidence_with_markov and config.confidence_head
    return {name: fields[name] for name in fields.keys() - {"num_target_layers", "scales_like_target", "reach"}}


@pytest.mark.parametrize("name", ["dspark", "dflash", "dflash2", "gemma"])
def test_config_and_tensors_are_the_checkpoints(name, folder):
    checkpoint = StoredDrafter(folder / name)
    described = graph.read(GgufFile(folder / f"{name}.gguf"))
    converted = GgufDrafter(described.file.container, described.taps, described.vocab_size)
    assert comparable(converted.config) == comparable(checkpoint.config)
    np.testing.assert_array_equal(converted.draft_ids, checkpoint.draft_ids)
    tensors = converted.tensors()
    assert tensors.keys() == checkpoint.tensors().keys()
    for tensor_name, tensor in checkpoint.tensors().items():
        assert tensors[tensor_name].shape == tensor.shape
        np.testing.assert_array_equal(as_floats(tensors[tensor_name]).ravel(), as_floats(tensor).ravel())
