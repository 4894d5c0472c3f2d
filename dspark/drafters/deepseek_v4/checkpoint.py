"""Finds and validates the drafter's tensors in a DeepSeek-V4 checkpoint.

DeepSeek publishes a DSpark drafter inside the target's files, under `mtp.*`. Its layers are called *stages*. The
checkpoint may still be on the hub. Opening it downloads no weights, and `paths` fetches only the drafter's shards.

A tensor that is missing or of the wrong shape is refused by name, and so is a field of `config.json` that would change
the arithmetic. Experts in plain floats load too, but every expert is then computed for every position, which suits only
small test models.
"""

from collections.abc import Mapping
from pathlib import Path

from dspark.drafters import unknown
from dspark.drafters.blocks.stored_drafter import name_in_target, target_embedding, target_head
from dspark.drafters.deepseek_v4 import config, tensors
from dspark.drafters.deepseek_v4.tensors import EMBEDDING, HEAD, ExpectedV4Tensor
from dspark.drafters.kind import RequiredTensors
from dspark.hub.model_files import ModelFiles
from dspark.models import shapes
from dspark.models.config import ModelConfigError, add_path_to_errors, read_json
from dspark.models.files import safetensors_file
from dspark.models.files.safetensors_file import FLOATS, RawTensor
from dspark.models.files.weight_files import DRAFTER_PREFIX
from dspark.targets.outline import TargetOutline, tensor_filter

_REMEDY = "fetch the checkpoint as DeepSeek publishes it"
_REQUANTISED_REMEDY = (
    "this is a copy in {}, whose drafter dspark cannot read. Give the worker the release that it was made "
    'from, and the plugin the same as "target" in speculator_options'
)
_IMAGE_ROUTING_BIAS = ".ffn.gate.bias_vl"
"""The suffix of the MoE routing bias for image tokens. It is ignored, because the drafter sees only text tokens."""


class V4Checkpoint:
    """The drafter in a DeepSeek-V4 checkpoint. Raises ModelConfigError for a bad config or a missing tensor."""

    def __init__(self, files: ModelFiles) -> None:
        self.files = files
        self._name = files.repository or files.directory
        tensor_files = files.tensors()
        file = files.directory / "config.json"
        with add_path_to_errors(file):
            raw_config = read_json(file)
            self.config = config.from_json(raw_config, tensors.stage_count(tensor_files))
            unknown.refuse_fields(config.find_unknown(raw_config))
        self._remedy = _REMEDY
        quantization = raw_config.get("quantization_config")
        if isinstance(quantization, dict) and quantization.get("quant_method") not in (None, "fp8"):
            self._remedy = _REQUANTISED_REMEDY.format(quantization["quant_method"])
        self._expected = tensors.expected_tensors(self.config)
        self._borrowed: dict[str, ExpectedV4Tensor] = {}
        if not {EMBEDDING, HEAD} & tensor_files.keys():  # They then come from the target, under its names.
            self._borrowed = {name: self._expected.pop(name) for name in (EMBEDDING, HEAD)}
        known_names = {stored for name, entry in self._expected.items() for stored in tensors.in_file(name, entry)}
        if missing_name := next((name for name in self._expected if name not in tensor_files), None):
            raise ModelConfigError(f"{self._name} lacks the tensor {missing_name}: {self._remedy}")
        for name in tensor_files:
            if name.startswith(DRAFTER_PREFIX) and name not in known_names and not name.endswith(_IMAGE_ROUTING_BIAS):
                raise ModelConfigError(
                    f"{self._name} has the tensor {name}, which no stage computes with: use another drafter"
                )
        self._tensor_files = {name: file for name, file in tensor_files.items() if name in known_names}

    def paths(self) -> list[Path]:
        """Return the files that hold the drafter, and download them if necessary."""
        return self.files.fetch(sorted(set(self._tensor_files.values())))

    def required_tensors(self, target: TargetOutline) -> RequiredTensors:
        """Download the drafter, and return which tensors a worker needs from its files and from the target's."""
        self.paths()
        borrowed = [name_in_target(shapes.HEAD if name == HEAD else shapes.EMBED, target) for name in self._borrowed]
        return RequiredTensors(self.files.directory, self._tensor_files.__contains__, tensor_filter(target, borrowed))

    def tensors(self) -> dict[str, RawTensor]:
        """Return the drafter's tensors as views of its files. Raises ModelConfigError if any is missing or wrong."""
        raw_tensors = {
            name: raw for path in self.paths() for name, raw in safetensors_file.map_raw_tensors(path).items()
        }
        raw_tensors = {name: raw for name, raw in raw_tensors.items() if name in self._tensor_files}
        for name, entry in self._expected.items():
            self._check(name, entry, raw_tensors)
        return raw_tensors

    def with_embedding(self, target: TargetOutline) -> dict[str, RawTensor]:
        """Return `tensors`, plus the target's embedding and LM head if the checkpoint has none."""
        raw_tensors = self.tensors()
        for name, entry in self._borrowed.items():
            raw_tensors[name] = RawTensor.of((target_head if name == HEAD else target_embedding)(target))
            self._check(name, entry, raw_tensors)
        return raw_tensors

    def _check(self, name: str, entry: ExpectedV4Tensor, raw_tensors: Mapping[str, RawTensor]) -> None:
        """Raise ModelConfigError unless the tensor has the expected shape, in its published format or in floats."""
        expected_formats = tensors.in_file(name, entry)
        if name in raw_tensors and raw_tensors[name].dtype in FLOATS:
            if tensors.scale_of(name) in raw_tensors:
                raise ModelConfigError(f"{self._name}: {name} is stored in floats and has scales too: {self._remedy}")
            expected_formats = {name: (raw_tensors[name].dtype, entry.shape)}
        elif entry.format == "FP4" and entry.shape[1] % tensors.FP4_GROUP_SIZE:
            raise ModelConfigError(f"{self._name}: {name} in FP4 cannot have {entry.shape[1]} inputs: {self._remedy}")
        for part, (dtype, shape) in expected_formats.items():
            if part not in raw_tensors:
                raise ModelConfigError(f"{self._name} lacks the tensor {part}: {self._remedy}")
            if (raw_tensors[part].dtype, raw_tensors[part].shape) != (dtype, shape):
                raise ModelConfigError(
                    f"{self._name}: {part} is {raw_tensors[part].dtype} {list(raw_tensors[part].shape)}, "
                    f"and config.json calls for {dtype} {list(shape)}: {self._remedy}"
                )
