"""Rewrites and damages the tiny companion files, and asks for the choice among them on the packed engine."""

import gguf
import numpy as np

from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.files.gguf_container import GgufContainer
from dspark.startup import steps
from dspark.startup.speculative import SpeculativeConfig
from dspark.targets.source import locate
from tests.dspark.drafters.on_llama_cpp import tiny


def changed(source, path, change=lambda tensors: tensors, **sizes):
    own = GgufContainer(source)
    tensors = change({name: np.array(one.data) for name, one in own.tensors.items()})
    return tiny.write(path, "dflash", own.under("dflash.") | sizes, tensors)


def quantised(source, path, format_name):
    stored = GgufContainer(source)
    with tiny.new_gguf(path, "dflash", stored.under("dflash."), tiny.VOCABULARY) as writer:
        writer.add_mask_token_id(stored.required("tokenizer.ggml.mask_token_id"))
        for name, tensor in stored.tensors.items():
            wanted = gguf.GGMLQuantizationType[format_name if tensor.data.ndim == 2 else "F32"]
            writer.add_tensor(name, gguf.quantize(np.array(tensor.data), wanted), raw_dtype=wanted)
    return path


def choose(target, **how):
    said = []
    described = steps.describe(locate(str(target)), ModelEngineOptions(engine="packed"))
    return steps.choose(described, SpeculativeConfig(), said.append, **{"local_workers": 1} | how), said


def cut_off(file):
    file.write_bytes(file.read_bytes()[:-5000])


def edit(change=dict, **sizes):
    return lambda file: changed(file, file.with_name("new"), change, **sizes).replace(file)
