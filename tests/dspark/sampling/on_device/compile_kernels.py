"""Compiles the sampler's kernels for the architectures in `sys.argv`, without a GPU, and prints what each needs.

The kernels get their arguments from the sampler itself. So this also shows that nothing compiles after `warm_up`.
"""

import contextlib
import json
import sys
from unittest import mock

import torch
import triton
from triton.backends.compiler import GPUTarget
from triton.runtime.jit import JITFunction

from dspark.sampling.on_device.records import RECORD_WORDS
from dspark.sampling.on_device.sampler import DeviceSampler


class NoDevice:
    """A Triton driver that only names an architecture. Each is its own device, since Triton caches by device."""

    def __init__(self, architecture):
        self.architecture = architecture

    def get_current_device(self):
        return self.architecture

    def get_current_stream(self, device=None):
        return 0

    def get_current_target(self):
        return GPUTarget("cuda", self.architecture, 32)


def use_other_sizes(sampler, vocab_size):
    for count in 1, 3, 16:
        records = torch.zeros((count + 1, RECORD_WORDS), dtype=torch.int64)[1:]
        tokens = torch.zeros(count + 1, dtype=torch.int64)[1:]
        logits = torch.zeros((count, vocab_size + 1))[:, 1:]
        sampler.draw_drafts(logits, None, records, 1)
        sampler.draw_drafts(logits[:, :count].bfloat16(), tokens, records, 0, tokens)
        sampler.verify(logits, tokens, tokens, records)
        sampler.operations.compute_logprobs(logits, records[:, : 4 + count].contiguous())


def compile_for(architecture):
    triton.runtime.driver.set_active(NoDevice(architecture))
    run = JITFunction.run
    compiled = {}

    def compile_only(function, *arguments, grid, warmup, **options):
        kernel = run(function, *arguments, grid=grid, warmup=True, **options)
        compiled[kernel.hash] = kernel

    with (
        mock.patch.object(JITFunction, "run", compile_only),
        mock.patch.object(torch.cuda, "device", contextlib.nullcontext),
        mock.patch("dspark.sampling.on_device.sampler._make_token_logprob"),  # no kernel has written the results
    ):
        sampler = DeviceSampler(4, 4096, 16, 2, "cpu", method="block", uses_kernels=True)
        sampler.warm_up()
        warm_count = len(compiled)
        use_other_sizes(sampler, 4096)
    shared_bytes = [kernel.metadata.shared for kernel in compiled.values() if kernel.asm["cubin"]]
    return {"architecture": architecture, "shared_bytes": shared_bytes, "late_count": len(compiled) - warm_count}


if __name__ == "__main__":
    print(json.dumps([compile_for(int(name)) for name in sys.argv[1:]]))
