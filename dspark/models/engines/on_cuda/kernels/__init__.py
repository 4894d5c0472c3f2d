"""The Triton kernels of the engine `cuda`. A token's results never depend on the other tokens of its pass.

Every kernel keeps these rules, which give equal bits for prompts, single steps, drafts and batches:

- The order of each sum depends only on the weights' shapes and on absolute positions.
- There are no floating-point atomics.
- The compiler fuses no multiplication with an addition (`launch`), so fused multiply-adds are written out.

Each launch is wrapped for torch's function modes, which can then record or count it as one call.
"""
