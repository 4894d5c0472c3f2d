"""The kernels for several residual streams. `StreamOperators` is their reference, and describes the arguments."""

from typing import Any

import torch
import triton
import triton.language as tl
from torch import Tensor

from dspark.models.engines.on_cuda.kernels.launch import launch
from dspark.models.engines.on_torch.streams import MIN_NGRAM_SCORE, NgramNorms, StreamOperators

_MIN_NGRAM_SCORE = tl.constexpr(MIN_NGRAM_SCORE)
_FEATURES_PER_PROGRAM = tl.constexpr(512)


@triton.jit
def _apply_norm(values, gains, is_feature, eps, HIDDEN: tl.constexpr):
    inverse_rms = tl.rsqrt(tl.sum(values * values) / HIDDEN + eps)
    return values * inverse_rms * tl.load(gains, is_feature, 0.0).to(tl.float32)


@triton.jit
def _norm_streams(streams, gain, normed, eps, STREAMS: tl.constexpr, HIDDEN: tl.constexpr, PADDED_HIDDEN: tl.constexpr):
    features = tl.arange(0, PADDED_HIDDEN)
    is_feature = features < HIDDEN
    columns = tl.program_id(1) * HIDDEN + features
    offsets = tl.program_id(0).to(tl.int64) * STREAMS * HIDDEN + columns
    values = tl.load(streams + offsets, is_feature, 0.0).to(tl.float32)
    values = _apply_norm(values, gain + columns, is_feature, eps, HIDDEN)
    tl.store(normed + offsets, values.to(normed.dtype.element_ty), is_feature)


@triton.jit
def _activate_mixer(
    down_output,
    up_input,
    write_gates,
    STREAMS: tl.constexpr,
    RANK: tl.constexpr,
    WIDTH: tl.constexpr,
    PADDED_WIDTH: tl.constexpr,
):
    token = tl.program_id(0).to(tl.int64)
    columns = tl.arange(0, PADDED_WIDTH)
    scaled = tl.load(down_output + token * WIDTH + columns, columns < WIDTH, 0.0).to(tl.float32) / STREAMS
    gates = tl.sigmoid(scaled)
    tl.store(up_input + token * RANK + columns, (scaled * gates).to(up_input.dtype.element_ty), columns < RANK)
    is_write_gate = (columns >= RANK) & (columns < WIDTH)
    tl.store(write_gates + token * STREAMS + columns - RANK, 2 * gates, is_write_gate)


@triton.jit
def _mix_streams(normed, up_output, mixed, STREAMS: tl.constexpr, HIDDEN: tl.constexpr):
    token = tl.program_id(0).to(tl.int64)
    features = tl.program_id(1) * _FEATURES_PER_PROGRAM + tl.arange(0, _FEATURES_PER_PROGRAM)
    is_feature = features < HIDDEN
    total = tl.zeros((_FEATURES_PER_PROGRAM,), tl.float32)
    for stream in tl.static_range(STREAMS):
        offsets = (token * STREAMS + stream) * HIDDEN + features
        read_gates = tl.sigmoid(tl.load(up_output + offsets, is_feature, 0.0).to(tl.float32))
        total += read_gates * tl.load(normed + offsets, is_feature, 0.0).to(tl.float32)
    tl.store(mixed + token * HIDDEN + features, (total / STREAMS).to(mixed.dtype.element_ty), is_feature)


@triton.jit
def _inject_output(streams, output, write_gates, new_streams, STREAMS: tl.constexpr, HIDDEN: tl.constexpr):
    token = tl.program_id(0).to(tl.int64)
    features = tl.program_id(1) * _FEATURES_PER_PROGRAM + tl.arange(0, _FEATURES_PER_PROGRAM)
    is_feature = features < HIDDEN
    change = tl.load(output + token * HIDDEN + features, is_feature, 0.0).to(tl.float32)
    for stream in tl.static_range(STREAMS):
        offsets = (token * STREAMS + stream) * HIDDEN + features
        values = tl.load(streams + offsets, is_feature, 0.0).to(tl.float32)
        values += tl.load(write_gates + token * STREAMS + stream) * change
        tl.store(new_streams + offsets, values.to(new_streams.dtype.element_ty), is_feature)


@triton.jit
def _gate_ngrams(
    streams,
    keys,
    values,
    updates,
    conv_inputs,
    key_gain,
    query_gain,
    conv_gain,
    eps,
    score_scale,
    STREAMS: tl.constexpr,
    HIDDEN: tl.constexpr,
    PADDED_HIDDEN: tl.constexpr,
):
    token = tl.program_id(0).to(tl.int64)
    features = tl.arange(0, PADDED_HIDDEN)
    is_feature = features < HIDDEN
    columns = tl.program_id(1) * HIDDEN + features
    offsets = token * STREAMS * HIDDEN + columns
    key = tl.load(keys + offsets, is_feature, 0.0).to(tl.float32)
    key = _apply_norm(key, key_gain + columns, is_feature, eps, HIDDEN)
    query = tl.load(streams + offsets, is_feature, 0.0).to(tl.float32)
    query = _apply_norm(query, query_gain + columns, is_feature, eps, HIDDEN)
    score = tl.sum(key * query) * score_scale
    root = tl.sqrt(tl.maximum(tl.abs(score), _MIN_NGRAM_SCORE))
    signed_root = tl.where(score > 0, root, tl.where(score < 0, -root, 0.0))
    value = tl.load(values + token * HIDDEN + features, is_feature, 0.0).to(tl.float32)
    update = value / (1 + tl.exp(-signed_root))
    tl.store(updates + offsets, update, is_feature)
    tl.store(conv_inputs + offsets, _apply_norm(update, conv_gain + columns, is_feature, eps, HIDDEN), is_feature)


_as_one_call: Any = torch.overrides.wrap_torch_function(lambda operators, first, *others, **named: (first,))


def _size_norm(stream_count: int, hidden: int) -> dict[str, int]:
    """Return the options of a kernel in which a program takes one stream of one token."""
    padded_hidden = triton.next_power_of_2(hidden)
    warps = 8 if padded_hidden >= 2048 else 4
    return {"STREAMS": stream_count, "HIDDEN": hidden, "PADDED_HIDDEN": padded_hidden, "num_warps": warps}


class TritonStreamOperators(StreamOperators):
    """The operators for contiguous tensors in bf16. Write gates stay in fp32."""

    @_as_one_call
    def norm(self, streams: Tensor, gain: Tensor, eps: float) -> Tensor:
        normed = streams.new_empty((len(streams), *gain.shape))
        launch(_norm_streams, (len(streams), len(gain)), streams, gain, normed, eps, **_size_norm(*gain.shape))
        return normed

    @_as_one_call
    def activate(self, down_output: Tensor, rank: int, stream_count: int) -> tuple[Tensor, Tensor]:
        token_count, width = down_output.shape
        up_input = down_output.new_empty((token_count, rank))
        write_gates = down_output.new_empty((token_count, stream_count), dtype=torch.float32)
        sizes = {"STREAMS": stream_count, "RANK": rank, "WIDTH": width, "PADDED_WIDTH": triton.next_power_of_2(width)}
        launch(_activate_mixer, (token_count,), down_output, up_input, write_gates, **sizes, num_warps=4)
        return up_input, write_gates[:, : width - rank]

    @_as_one_call
    def mix(self, normed: Tensor, up_output: Tensor) -> Tensor:
        token_count, stream_count, hidden = normed.shape
        mixed = normed.new_empty((token_count, hidden))
        grid = (token_count, triton.cdiv(hidden, _FEATURES_PER_PROGRAM.value))
        launch(_mix_streams, grid, normed, up_output, mixed, STREAMS=stream_count, HIDDEN=hidden, num_warps=2)
        return mixed

    @_as_one_call
    def inject(self, streams: Tensor, output: Tensor, write_gates: Tensor) -> Tensor:
        token_count, hidden = output.shape
        new_streams = torch.empty_like(streams)
        grid = (token_count, triton.cdiv(hidden, _FEATURES_PER_PROGRAM.value))
        sizes = {"STREAMS": write_gates.shape[1], "HIDDEN": hidden}
        launch(_inject_output, grid, streams, output, write_gates, new_streams, **sizes, num_warps=2)
        return new_streams

    @_as_one_call
    def gate_ngrams(self, streams: Tensor, keys: Tensor, values: Tensor, norms: NgramNorms) -> tuple[Tensor, Tensor]:
        stream_count, hidden = norms.key_gain.shape
        updates = torch.empty_like(streams, dtype=torch.float32)
        conv_inputs = torch.empty_like(updates)
        arguments = keys, values, updates, conv_inputs, *norms, hidden**-0.5
        grid = (len(streams), stream_count)
        launch(_gate_ngrams, grid, streams, *arguments, **_size_norm(stream_count, hidden))
        return updates, conv_inputs
