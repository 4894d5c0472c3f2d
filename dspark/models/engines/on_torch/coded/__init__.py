"""Products with matrices that stay in the codes of their checkpoint: FP8 in tiles, FP4 in blocks, and bf16.

Matrices come as numpy arrays of their stored bytes, [out, bytes of a row]. They may be mapped from a file, and may be
slices of rows or of columns that begin at the border of a scale.

DeepSeek-V4's drafter is stored so. On a CPU, FP8 and bf16 are multiplied with activations in fp32. That needs the
compiled library, and inputs that are a multiple of 128; otherwise plain torch computes. Experts in FP4 are packed at
load, and their activations have 8 bits with `--dtype packed`, and else 16. On a GPU, that drafter's Sinkhorn steps and
its rounding of keys are one Triton kernel each.
"""

from dspark.models.engines.on_torch.coded.experts import CodedExperts
from dspark.models.engines.on_torch.coded.formats import decode_fp4, decode_fp8
from dspark.models.engines.on_torch.coded.linear import bf16_linear, fp8_linear

__all__ = ["CodedExperts", "bf16_linear", "decode_fp4", "decode_fp8", "fp8_linear"]
