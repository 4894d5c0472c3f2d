"""Compiles the sampler's kernels for the architectures in `sys.argv`, without a GPU, and prints what each needs.

The kernels get their arguments from the sampler itself. So this also shows that nothing compiles after `warm_up`.
"""

import contextlib
import json
import sys
from unittest import mock

import torch

from dspark.sampling.on_device.kernels import wire_rows
from dspark.sampling.on_device.records import RECORD_WORDS
from dspark.sampling.on_device.sampler import DeviceSampler
from tests.support.kernel_compilation import compiling_only


def use_other_sizes(sampler, vocab_size):
    for count in 1, 3, 16:
        records = torch.zeros((count + 1, RECORD_WORDS), dtype=torch.int64)[1:]
        tokens = torch.zeros(count + 1, dtype=torch.int64)[1:]
        logits = torch.zeros((count, vocab_size + 1))[:, 1:]
        sampler.draw_drafts(logits, None, records, 1)
        sampler.draw_drafts(logits[:, :count].bfloat16(), tokens, records, 0, tokens)
        sampler.verify(logits, tokens, tokens, records)
        sampler.operations.process_logits(logits, records[:, :2].contiguous())
        sampler.operations.compute_logprobs(logits, records[:, : 4 + count].contiguous())


def compile_for(architecture):
    with (
        compiling_only(architecture) as compiled,
        mock.patch.object(torch.cuda, "device", contextlib.nullcontext),
        mock.patch("dspark.sampling.on_device.sampler._make_token_logprob"),  # no kernel has written the results
    ):
        sampler = DeviceSampler(4, 4096, 16, 2, "cpu", method="block", uses_kernels=True)
        sampler.warm_up()
        words = torch.zeros(2, dtype=torch.int64)
        wire_rows.draw_top_k(torch.zeros(2, 4096), words.double(), words, words, 64)  # a worker's kernels
        warm_count = len(compiled)
        use_other_sizes(sampler, 4096)
    shared_bytes = [kernel.metadata.shared for kernel in compiled.values()]
    return {"architecture": architecture, "shared_bytes": shared_bytes, "late_count": len(compiled) - warm_count}


if __name__ == "__main__":
    print(json.dumps([compile_for(int(name)) for name in sys.argv[1:]]))
