"""The blocks of an FP8 matrix are those that the config states, if its scales have their shape."""

import math

import numpy as np
import pytest

from dspark.models.files.fp8_scales import ScaleGrid


@pytest.mark.parametrize("block_size", [(128, 128), (64, 32), (1, 128), (128, 16), (96, 40)])
@pytest.mark.parametrize("shape", [(48, 256), (129, 257), (320, 96), (576, 1536), (255, 640)])
def test_each_weight_gets_the_scale_of_its_block(block_size, shape):
    grid_shape = [math.ceil(length / size) for length, size in zip(shape, block_size, strict=True)]
    scales = np.arange(math.prod(grid_shape), dtype=np.float32).reshape(grid_shape)
    rows, columns = np.indices(shape)
    wanted = scales[rows // block_size[0], columns // block_size[1]]
    assert (ScaleGrid.fit(scales, *shape, [block_size]).expand(range(5, shape[0]), shape[1]) == wanted[5:]).all()


@pytest.mark.parametrize(
    "scale_shape", [(0, 2), (2,), (3, 2), (2, 3), (1, 256), (257, 1), (2, 2, 2), (128, 1), (1, 4), (4, 4)]
)
def test_scales_of_another_shape_make_no_grid(scale_shape):
    assert ScaleGrid.fit(np.ones(scale_shape, np.float32), 256, 256, [(128, 128)]) is None


@pytest.mark.parametrize("block_sizes", [[], [(128, 128), (160, 160)]])
def test_blocks_need_exactly_one_stated_size_that_fits(block_sizes):
    assert ScaleGrid.fit(np.ones((2, 2), np.float32), 256, 256, block_sizes) is None
