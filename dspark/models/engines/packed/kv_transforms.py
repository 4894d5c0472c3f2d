"""Finds the KV heads whose outlier channels would spoil an 8-bit KV cache, and builds a transform for each.

A *transform* evens out a head's keys before they are quantised. `native/step/attention/kv_transform.h` applies it:

- It subtracts *centres*, the mean of a large key bias (after RoPE) over each block of positions.
- It divides by channel scales, against large rows of the key projection and large weights of the key norm.
- It applies a Walsh-Hadamard transform, against outliers that depend on the text.

The magnitudes of the channels are estimated at load, by sending fixed random inputs through the input norm, the key
projection and the key norm. So a transform depends only on the head's weights, and is the same for every request and on
every rank. NumPy's complex arithmetic and BLAS are avoided, because their last bits depend on the processor.

Heads without a key bias or extreme outliers get no transform. The memory planner may choose an 8-bit cache by itself,
so their bits must stay the same as in earlier releases.
"""

import ctypes
import hashlib

import numpy as np

from dspark.models.config import DecoderConfig
from dspark.models.engines.packed.rotations import PackedRopeTables
from dspark.models.engines.packed.weights import Panels
from dspark.native.portable_math import cos_and_sin
from dspark.native.step_library import BLOCK, DecoderLayer, KvTransform, Matrix, Network

_KV_SPLIT = 512
"""The number of positions that attention reads as one piece, which is KV_SPLIT in softmax.h."""
_PROBE_COUNT = 32
"""The number of random inputs, which estimates the magnitude of a pair of channels to about 10 %."""
_OUTLIER_RATIO = 10
"""The ratio to its head's median above which a channel is an outlier. The other channels then use under 5 of 8 bits.

SmolLM2, SmolLM3 and Granite 3.1 reach ratios of 3 to 8.
"""
_CENTRING_RATIO = 2
"""Centring slows attention, so it is used only if the bias's norm exceeds the unbiased key's norm by this factor."""


class KvTransforms:
    """The transforms of a network. This object sets the layers' `kv_transforms`, and owns their memory."""

    def __init__(self, config: DecoderConfig, network: Network, panels: Panels, rotations: PackedRopeTables) -> None:
        self.head_count = 0
        self._keep_alive: list[object] = []
        for index, layer in enumerate(network.layers[: config.layers]):
            if not layer.k.out_features:  # this layer computes no keys of its own
                layer.kv_transforms = network.layers[config.layer(index).kv_source_layer].kv_transforms
                continue
            # Damaged weights are reported by the forward pass, whose logits are then not finite.
            with np.errstate(all="ignore"):
                variances, biases = _estimate_keys(layer, panels, config)
                frequencies = rotations.frequencies(layer.cosine, layer.head_dim)
                transforms = (KvTransform * layer.kv_heads)()  # all empty at first
                for head, (variance, bias) in enumerate(zip(variances, biases, strict=True)):
                    if config.qkv_bias or _has_outliers(variance):
                        transforms[head] = self._build(variance, bias, frequencies)
            self._keep_alive.append(transforms)
            layer.kv_transforms = ctypes.addressof(transforms)

    def _build(self, variance: np.ndarray, bias: np.ndarray, frequencies: np.ndarray) -> KvTransform:
        """Build one head's transform. Each argument has an entry for each RoPE pair, which in `bias` is two numbers."""
        self.head_count += 1
        bias_square = np.square(bias).sum(axis=1)
        if np.sqrt(bias_square.sum()) <= _CENTRING_RATIO * np.sqrt(variance.sum()):
            return KvTransform(self._store_fp32_copy(_channel_scales(variance + bias_square)))
        cosine, sine = cos_and_sin(np.outer(np.arange(_KV_SPLIT), frequencies))
        real, imaginary = bias.T
        rotated = np.stack([real * cosine - imaginary * sine, real * sine + imaginary * cosine], axis=2)
        blocks = rotated.reshape(-1, BLOCK, *bias.shape)
        # At high RoPE frequencies, much of the bias remains after centring.
        scales = _channel_scales(variance + blocks[0].var(axis=0).sum(axis=1))
        centres = blocks.mean(axis=1).reshape(len(blocks), -1)
        return KvTransform(self._store_fp32_copy(scales), self._store_fp32_copy(centres / scales))

    def _store_fp32_copy(self, values: np.ndarray) -> int:
        fp32_copy = values.astype(np.float32)
        self._keep_alive.append(fp32_copy)
        return int(fp32_copy.ctypes.data)


def _estimate_keys(layer: DecoderLayer, panels: Panels, config: DecoderConfig) -> tuple[np.ndarray, np.ndarray]:
    """Return the variance of a layer's keys on random inputs as [KV heads, RoPE pairs], and their bias.

    The bias has two numbers for each pair. A bias that cannot be centred counts as variance. That happens with a key
    norm, which makes the bias vary, and with block-sparse attention, whose kernels support no centres.
    """
    inputs = _random_signs(layer.k.in_features)
    if layer.input_norm:
        inputs = inputs * _read_vector(layer.input_norm, layer.k.in_features)
    projection = Matrix.from_buffer_copy(layer.k)
    bias = np.zeros(projection.out_features)
    if projection.bias and not layer.k_norm and not config.indexer:
        bias = _read_vector(projection.bias, projection.out_features)
        projection.bias = None
    keys = panels.product(projection, inputs).astype(np.float64).reshape(_PROBE_COUNT, layer.kv_heads, -1)
    if layer.k_norm:
        keys /= np.sqrt(np.mean(keys**2, axis=2, keepdims=True) + config.rms_eps)
        keys *= _read_vector(layer.k_norm, layer.head_dim)
    variances = np.mean(keys**2, axis=0).reshape(layer.kv_heads, -1, 2).sum(axis=2)
    return variances, bias.reshape(*variances.shape, 2)


def _has_outliers(variance: np.ndarray) -> bool:
    return bool(variance.max() > _OUTLIER_RATIO**2 * np.median(variance) > 0)


def _channel_scales(mean_square: np.ndarray) -> np.ndarray:
    """Return the divisors that shrink the larger RoPE pairs to the median.

    Both channels of a pair get the same divisor, so that the division commutes with RoPE.
    Smaller pairs are not enlarged, because real inputs can make them much larger than random inputs do.
    """
    median = np.median(mean_square)
    ratios = mean_square / median if median > 0 else np.ones_like(mean_square)
    return np.repeat(np.sqrt(np.maximum(ratios, 1)), 2)


def _random_signs(width: int) -> np.ndarray:
    """Return rows of 1 and -1. They come from a hash, because NumPy's generators may change between releases."""
    bits = np.unpackbits(np.frombuffer(hashlib.shake_128().digest(_PROBE_COUNT * width // 8), np.uint8))
    return 2.0 * bits.reshape(_PROBE_COUNT, width) - 1


def _read_vector(address: int, size: int) -> np.ndarray:
    return np.frombuffer(ctypes.string_at(address, 4 * size), np.float32).astype(np.float64)
