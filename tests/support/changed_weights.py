"""A model whose weights can change without a change of its file's ends, size or time of modification."""

import os

from dspark.models.files.gguf_container import GgufContainer
from dspark.models.files.weight_digests import END_BYTES
from dspark.random_models.tiny_pair import write_target


def write_model(folder):
    write_target(folder, head_dim=32, num_hidden_layers=4, intermediate_size=2048)
    assert (folder / "model.safetensors").stat().st_size > 2 * END_BYTES + 8
    return folder


def change_one_weight(model):
    file = model / "model.safetensors"
    stat = file.stat()
    with file.open("r+b") as opened:
        opened.seek(stat.st_size // 8 * 4)
        lowest_byte = opened.read(1)[0]
        opened.seek(-1, os.SEEK_CUR)
        opened.write(bytes([lowest_byte ^ 1]))
    os.utime(file, ns=(stat.st_atime_ns, stat.st_mtime_ns))


def fill_with_zeros(path, tensor_name):
    tensor = GgufContainer(path).tensors[tensor_name]
    with path.open("r+b") as file:
        file.seek(tensor.data_offset)
        file.write(bytes(tensor.n_bytes))
