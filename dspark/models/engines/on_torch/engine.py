"""The engine `torch`, which serves GPUs, and is the reference against which the packed (CPU) engine is tested.

This module does not import torch, which takes seconds and 200 MB, so a process can plan memory without it.

*Packed* weights stay in the number format of their file, which this engine does not support. `layout` names everything
that changes the bits of KV entries, and is part of the key of a cached prefix on disk.
"""

import logging

from dspark.models.config import ModelConfigError
from dspark.models.description import ModelDescription
from dspark.models.engines import arithmetic
from dspark.models.engines.decoders import DecoderEngine
from dspark.models.engines.engine import AUTO, ModelEngineOptions
from dspark.models.engines.on_torch.kept_formats import count_weight_bytes
from dspark.models.engines.on_torch.support import check_unrotated
from dspark.models.engines.packed.arm_timing import DOTPROD
from dspark.models.engines.packed.weights import best_instructions
from dspark.models.engines.shares import RankShare
from dspark.models.files.target_source import TargetSource
from dspark.models.segments import Target
from dspark.native import step_library
from dspark.process.installation import packages

logger = logging.getLogger(__name__)


class TorchEngine(DecoderEngine):
    def __init__(self, source: TargetSource, options: ModelEngineOptions) -> None:
        super().__init__(source, options)
        check_unrotated(source)
        self.dtype = "fp32" if options.packed else options.dtype
        self._element_bytes = 4 if self.dtype == "fp32" else 2
        self.description = ModelDescription.of_decoder(source.config, self._element_bytes, compiled=False)
        uses_cpu_kernels = (options.device, self.dtype) == ("cpu", "fp32") and step_library.library() is not None
        self.kernels = best_instructions() if uses_cpu_kernels else "torch"
        # Timing may choose dotprod over i8mm, and that must not change the keys of cached prefixes.
        if self.kernels == DOTPROD:
            self.kernels = step_library.usable_instructions()[-1]
        self.layout = f"torch {packages.torch_version()} on {options.device.partition(':')[0]}"
        if self.kernels == "plain":  # up to 0.8.0, the plain kernels rounded each product before adding it
            self.layout += ", fused multiply-add"
        # A GGUF stores its decay rates. For a directory, dspark computes them, and so the bits depend on its version.
        if source.config.delta_net and source.path.is_dir():
            self.layout += f", Gated DeltaNet {arithmetic.DELTA_NET_VERSION}"

    @staticmethod
    def check_options(options: ModelEngineOptions) -> None:
        """Refuse options that need packed weights. With `--engine auto`, torch is the fallback for a packed dtype."""
        DecoderEngine.check_options(options)
        if options.needs_packed or (options.packed and options.engine != AUTO):
            option = options.needs_packed or f"--dtype {options.dtype}"
            raise ModelConfigError(
                f"{option} needs packed weights, which torch does not run: leave it out, or give --engine packed"
            )

    def weight_bytes(self) -> float:
        return count_weight_bytes(self.source.config, dict(self.source.stored()), self._element_bytes, keeps_all=False)

    def _load(self, positions: int | None, share: RankShare | None) -> Target:
        from dspark.models.engines.on_torch.target import TorchTarget

        if self.options.packed:
            logger.warning("packed weights cannot be used: torch computes in fp32, more slowly and in 4 bytes a weight")
        return TorchTarget.load(
            self.source,
            device=self.options.device,
            dtype=self.dtype,
            max_positions=positions,
            threads=self.options.threads,
            share=share,
            keep_logits=self.options.role == "verifier",
        )
