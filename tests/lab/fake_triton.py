"""Runs our Triton kernels on the CUDA mock. Triton reads `ENVIRONMENT` on import, so they need a new process."""

from typing import Any

import numpy as np

ENVIRONMENT = {"TRITON_INTERPRET": "1"}
_TERMS_PER_STEP = 16


def patch_bf16_dot() -> None:
    """Let the interpreter compute with bf16 as a GPU does.

    Its own products would treat the bits of bf16 values as integers, and its conversion would not round to nearest. The
    patched `dot` adds 16 terms at a time in one chain, as tensor cores do, so that a tile's size changes no bit.
    """
    import triton.language as tl
    from triton.runtime.interpreter import InterpreterBuilder, TensorHandle

    dot = InterpreterBuilder.create_dot
    cast = InterpreterBuilder.cast_impl

    def rounding_cast(builder: Any, source: Any, wanted: Any) -> Any:
        kinds = source.dtype.scalar.name, wanted.scalar.name
        if kinds == ("bf16", "fp32"):
            return TensorHandle(_widen(source.data), tl.float32)
        if kinds == ("fp32", "bf16"):
            bits = source.data.view(np.uint32)
            rounded = np.where(np.isnan(source.data), 0x7FC0, (bits + 0x7FFF + (bits >> 16 & 1)) >> 16)
            return TensorHandle(rounded.astype(np.uint16), tl.bfloat16)
        return cast(builder, source, wanted)

    def chained_dot(builder: Any, a: Any, b: Any, total: Any, *others: Any) -> Any:
        if a.dtype.scalar != tl.bfloat16:
            return dot(builder, a, b, total, *others)
        left, right = (_widen(x.data).astype(np.float64) for x in (a, b))
        result = total.data
        for start in range(0, len(right), _TERMS_PER_STEP):
            terms = slice(start, start + _TERMS_PER_STEP)
            result = (result + left[:, terms] @ right[terms]).astype(np.float32)
        return TensorHandle(result, total.dtype.scalar)

    def in_fp32(operation: Any) -> Any:
        def compute(builder: Any, *operands: Any) -> Any:
            if operands[0].dtype.scalar != tl.bfloat16:
                return operation(builder, *operands)
            widened = (rounding_cast(builder, operand, tl.float32) for operand in operands)
            return rounding_cast(builder, operation(builder, *widened), tl.bfloat16)

        return compute

    InterpreterBuilder.cast_impl = rounding_cast
    InterpreterBuilder.create_fmul = in_fp32(InterpreterBuilder.create_fmul)
    InterpreterBuilder.create_fma = in_fp32(InterpreterBuilder.create_fma)
    InterpreterBuilder.create_dot = chained_dot


def _widen(bits: Any) -> Any:
    return (bits.view(np.uint16).astype(np.uint32) << 16).view(np.float32)
