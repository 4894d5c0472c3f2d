"""Runs our Triton kernels on the CUDA mock. Triton reads `ENVIRONMENT` on import, so they need a new process."""

from typing import Any

ENVIRONMENT = {"TRITON_INTERPRET": "1"}


def patch_bf16_dot() -> None:
    """Patch the interpreter's `dot`, which would treat the bits of bf16 values as integers."""
    import triton.language as tl
    from triton.runtime.interpreter import InterpreterBuilder

    dot = InterpreterBuilder.create_dot

    def widening_dot(builder: Any, a: Any, b: Any, *others: Any) -> Any:
        a, b = (builder.cast_impl(x, tl.float32) if x.dtype.scalar == tl.bfloat16 else x for x in (a, b))
        return dot(builder, a, b, *others)

    InterpreterBuilder.create_dot = widening_dot
