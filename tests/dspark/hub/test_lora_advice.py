"""Each refusal of a LoRA adapter says what it is, and leads to the guide on merging."""

import gguf
import numpy as np
import pytest

from dspark.app.serving import model_setup
from dspark.models.config import ModelConfigError
from dspark.models.files.lora_advice import MERGING_GUIDE
from dspark.startup.model_summary import summarize
from dspark.startup.settings import ModelOptions


@pytest.mark.parametrize("pooling", [None, "mean"])
@pytest.mark.parametrize("architecture", ["qwen3", "mamba"])
def test_an_adapter_in_gguf_is_called_one(tmp_path, architecture, pooling):
    path = tmp_path / "a.gguf"
    writer = gguf.GGUFWriter(path, architecture)
    writer.add_type("adapter")
    writer.add_tensor("blk.0.attn_q.weight.lora_a", np.ones((8, 64), np.float32))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    with pytest.raises(ModelConfigError, match=f"only a LoRA adapter.*llama-export-lora.*{MERGING_GUIDE}"):
        model_setup.describe(ModelOptions(str(path), pooling=pooling))
    assert "only a LoRA adapter" in summarize(path, pooling).refusal
