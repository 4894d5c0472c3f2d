"""The base class of the packed (CPU) and the torch engine, which compute the models that `DecoderConfig` describes.

It has the checks of files and options that both engines make before they load weights. *Packed* weights stay in the
number format of their file, and only the packed engine's CPU kernels compute with them.
"""

import logging
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from dspark.models import families
from dspark.models.config import ModelConfigError, add_path_to_errors
from dspark.models.engines.engine import ModelEngine, ModelEngineOptions
from dspark.models.engines.shares import RankShare, check_ranks
from dspark.models.families import quantization_config
from dspark.models.families.quantization_config import QuantizationScheme
from dspark.models.files.gguf_target import GgufSource
from dspark.models.files.ngram_table import GGUF_TABLE
from dspark.models.files.stored_tensor import TERNARY_FORMATS, check_format, format_name
from dspark.models.files.target_source import TargetSource
from dspark.models.segments import Target
from dspark.models.shapes import check_target

logger = logging.getLogger(__name__)


class DecoderEngine(ModelEngine):
    """A `ModelEngine` that computes a `DecoderConfig` with dspark's code, as opposed to llama.cpp's."""

    supports_tensor_parallel = True
    reads_ternary_formats = False
    """Whether the engine takes ternary weights. An engine that would expand their two bits to sixteen does not."""

    def __init__(self, source: TargetSource, options: ModelEngineOptions) -> None:
        super().__init__(source, options)
        check_ranks(source.config, options.ranks)
        if isinstance(source, GgufSource):  # now, while another engine can still take the file
            for name, tensor in source.file.container.tensors.items():
                if name != GGUF_TABLE or not source.config.ngrams:
                    self._check_format(f"{source.path}: {name}", int(tensor.tensor_type))
            if source.config.ngrams:
                source.ngram_table()  # this checks the n-gram table, for which more formats are allowed

    def _check_format(self, name: str, ggml_type: int) -> None:
        check_format(name, ggml_type)
        if ggml_type in TERNARY_FORMATS and not self.reads_ternary_formats:
            raise ModelConfigError(
                f"{name} is stored in {format_name(ggml_type)}, which this engine does not run: "
                "use --engine packed on a CPU"
            )

    @staticmethod
    def check_options(options: ModelEngineOptions) -> None:
        if options.device != "cpu" and (options.needs_packed or options.packed):
            raise ModelConfigError(
                f"{options.needs_packed or f'--dtype {options.dtype}'} does not go with --device {options.device}, "
                "because packed weights run on CPUs only: leave the option out, or use --device cpu"
            )
        if options.needs_packed and not options.packed and options.engine != "torch":
            raise ModelConfigError(
                f"{options.needs_packed} does not go with --dtype {options.dtype}: use --dtype packed or packed16"
            )

    @staticmethod
    def check_config(raw: Mapping[str, Any]) -> None:
        families.from_hf(raw)

    def check_tensors(self) -> None:
        super().check_tensors()
        with add_path_to_errors(self.source.path):
            check_target(self.source.config, dict(self.source.stored()))

    def load(self, positions: int | None = None, share: RankShare | None = None) -> Target:
        with add_path_to_errors(self.source.path):
            self._log_quantization()
            return super().load(positions, share)

    def _log_quantization(self) -> None:
        """Log that a checkpoint in NVFP4 or FP8 is computed without the activation scales that GPU engines use."""
        if schemes := self._find_schemes():
            logger.info(
                "%s is in %s: its scales for activations and for the KV cache are ignored",
                self.source.name,
                " and ".join(scheme.value for scheme in QuantizationScheme if scheme in schemes),
            )

    def _find_schemes(self) -> set[QuantizationScheme]:
        if self.source.path.is_dir():
            with suppress(ModelConfigError):  # a family's own format, such as gpt-oss's MXFP4
                return quantization_config.schemes_of_checkpoint(self.source.path)
        return set()
