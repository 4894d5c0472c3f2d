"""A weight matrix on its device, in floats or in the quantised format of its file."""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from dspark.models.engines.on_torch.coded.formats import decode_e2m1, decode_fp4
from dspark.models.engines.on_torch.kept_formats import WEIGHTS_PER_SCALE, MatrixFormat, split_codes_and_scales
from dspark.models.files.stored_tensor import StoredTensor


class Matrix(NamedTuple):
    """A matrix [outputs, inputs]. A weight is its code's value, times its group's scale, times its row's factor."""

    codes: Tensor
    """The floats, or else the bytes of the quantised values."""
    scales: Tensor | None = None
    """An element for each `WEIGHTS_PER_SCALE` weights of a row."""
    factors: Tensor | None = None
    """A number in fp32 for each row."""
    format: MatrixFormat = MatrixFormat.FLOATS

    @classmethod
    def from_stored(cls, stored: StoredTensor, matrix_format: MatrixFormat) -> Matrix:
        """Copy a quantised matrix from its file to host memory."""
        codes, scales = split_codes_and_scales(stored.data, matrix_format)
        return cls(
            torch.from_numpy(codes),
            None if scales is None else torch.from_numpy(scales),
            None if stored.factors is None else torch.from_numpy(np.array(stored.factors, np.float32)),
            matrix_format,
        )

    @classmethod
    def concatenate(cls, parts: Sequence[Matrix]) -> Matrix:
        """Join the rows of matrices that have the same `layout`."""
        if len(parts) == 1:
            return parts[0]
        return cls(
            torch.cat([part.codes for part in parts]),
            _concatenate([part.scales for part in parts]),
            _concatenate([part.factors for part in parts]),
            parts[0].format,
        )

    @property
    def shape(self) -> tuple[int, int]:
        outputs, columns = self.codes.shape
        return outputs, 2 * columns if self.format in (MatrixFormat.MXFP4, MatrixFormat.NVFP4) else columns

    @property
    def layout(self) -> tuple[MatrixFormat, bool]:
        return self.format, self.factors is not None

    def to(self, device: torch.device, dtype: torch.dtype) -> Matrix:
        """Return the matrix on `device`. Only floats are converted to `dtype`."""
        codes = self.codes.to(device, dtype if self.format is MatrixFormat.FLOATS else self.codes.dtype)
        scales, factors = (None if part is None else part.to(device) for part in (self.scales, self.factors))
        return Matrix(codes, scales, factors, self.format)

    def rows(self, rows: slice) -> Matrix:
        scales, factors = (None if part is None else part[rows] for part in (self.scales, self.factors))
        return Matrix(self.codes[rows], scales, factors, self.format)

    def decode(self, dtype: torch.dtype) -> Tensor:
        """Return the weights as floats. This is the reference for the kernels, and takes the memory that they save."""
        if self.format is MatrixFormat.FLOATS:
            return self.codes
        if self.format is MatrixFormat.MXFP4:
            assert self.scales is not None
            weights = decode_fp4(self.codes, self.scales)
        else:
            weights = decode_e2m1(self.codes) if self.format is MatrixFormat.NVFP4 else _decode_e4m3(self.codes)
            if self.scales is not None:
                scales = _decode_e4m3(self.scales) if self.format is MatrixFormat.NVFP4 else self.scales
                weights.view(len(weights), -1, WEIGHTS_PER_SCALE[self.format]).mul_(scales[..., None])
        return (weights if self.factors is None else weights.mul_(self.factors[:, None])).to(dtype)


def _decode_e4m3(codes: Tensor) -> Tensor:
    return codes.view(torch.float8_e4m3fn).float()


def _concatenate(parts: Sequence[Tensor | None]) -> Tensor | None:
    present_parts = [part for part in parts if part is not None]
    return torch.cat(present_parts) if present_parts else None
