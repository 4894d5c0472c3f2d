"""Loads a target on the Triton kernels, and reads its logits."""

import torch

from dspark.models.engines.on_cuda.target import PagedTarget
from dspark.targets.source import open_target


def load_kernels(folder):
    from dspark.models.engines.on_cuda.triton_operators import TritonOperators

    operators = TritonOperators(torch.device("cuda"))
    return PagedTarget.load(open_target(str(folder)), device="cuda", max_positions=320, operators=operators)


def logits_of(model, cache, segments, rows=None):
    logits = model.forward(cache, segments, logit_rows=rows).logits
    return torch.tensor(logits.fetch_rows(range(len(logits.argmax_ids))))
