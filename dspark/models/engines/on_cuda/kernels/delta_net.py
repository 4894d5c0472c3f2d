"""Gated DeltaNet between its projections, with one recurrence for prompts, single steps and drafts.

A request's state lags behind its text, so that it never absorbs a rejected draft. A *stretch* is the positions that a
pass runs through the state: first those that it replays from the slot's ring buffer of inputs, and then the new tokens.
Each of its positions is a *step*. `paged_recurrence` has the table of the stretches.

A replayed position runs the same code on the same inputs as it did when it was new, so it gives the same bits.
"""

import torch
import triton
import triton.language as tl
from torch import Tensor

from dspark.models.config import MAX_REPLAY_TOKENS
from dspark.models.engines.on_cuda.kernels.launch import launch
from dspark.models.engines.on_cuda.paged_recurrence import STRETCH_WORDS
from dspark.models.engines.on_torch.delta_mixer import L2_NORM_EPS, DeltaWeights

MAX_STRETCH_PROGRAMS = 32
"""The most programs that share a pass's stretches. A graph's grid is fixed, so each program may take several."""
_STRETCH_WORDS = tl.constexpr(STRETCH_WORDS)
_L2_NORM_EPS = tl.constexpr(L2_NORM_EPS)
_CONVOLVED_STEPS = tl.constexpr(8)
_TOKENS_PER_CONVOLVING_PROGRAM = 256
_STATE_COLUMNS = 16
"""The values of a head that one program takes. One warp holds their part of the state, and so needs no barrier."""
_KEPT_CHANNELS = 1024


@triton.jit
def _load_stretch(stretches, index):
    """Return the slot, the state's position, the start, the rollback floor, the end, the first token and step."""
    words = stretches + (1 + index) * _STRETCH_WORDS  # the first row holds their number
    return (
        tl.load(words).to(tl.int64),
        tl.load(words + 1),
        tl.load(words + 2),
        tl.load(words + 3),
        tl.load(words + 4),
        tl.load(words + 5).to(tl.int64),
        tl.load(words + 6).to(tl.int64),
    )


@triton.jit
def _load_inputs(
    new_inputs,
    ring,
    positions,
    channels,
    is_wanted,
    start,
    projected_width,
    WIDTH: tl.constexpr,
    RING_ROWS: tl.constexpr,
):
    """Return the inputs at `positions`, or zeros before the text. `new_inputs` begins at the position `start`."""
    is_new = positions >= start
    new = tl.load(new_inputs + (positions - start).to(tl.int64) * projected_width + channels, is_wanted & is_new, 0.0)
    is_old = is_wanted & (positions < start) & (positions >= 0)
    old = tl.load(ring + tl.maximum(positions, 0) % RING_ROWS * WIDTH + channels, is_old, 0.0)
    return tl.where(is_new, new.to(tl.float32), old)


@triton.jit
def _convolve(
    projected,
    rings,
    stretches,
    kernel,
    decay_rates,
    dt_bias,
    steps,
    projected_width,
    KEY_HEADS: tl.constexpr,
    VALUE_HEADS: tl.constexpr,
    KEY_DIM: tl.constexpr,
    VALUE_DIM: tl.constexpr,
    PADDED_DIM: tl.constexpr,
    TAPS: tl.constexpr,
    RING_ROWS: tl.constexpr,
):
    """Write each step's queries, keys and values, and then each value head's rate and decay, to `steps`."""
    CHANNELS: tl.constexpr = 2 * KEY_HEADS * KEY_DIM + VALUE_HEADS * VALUE_DIM
    WIDTH: tl.constexpr = CHANNELS + 2 * VALUE_HEADS
    head = tl.program_id(1)
    value_head = head - 2 * KEY_HEADS
    is_value = value_head >= 0
    dims = tl.arange(0, PADDED_DIM)[None, :]
    is_dim = dims < tl.where(is_value, VALUE_DIM, KEY_DIM)
    channels = tl.where(is_value, 2 * KEY_HEADS * KEY_DIM + value_head * VALUE_DIM, head * KEY_DIM) + dims

    for index in range(tl.program_id(0), tl.load(stretches), tl.num_programs(0)):
        slot, state_position, start, _, end, first_token, first_step = _load_stretch(stretches, index)
        new_inputs = projected + first_token * projected_width
        ring = rings + slot * RING_ROWS * WIDTH
        first_position = state_position + tl.program_id(2) * _CONVOLVED_STEPS
        for position in range(first_position, end, tl.num_programs(2) * _CONVOLVED_STEPS):
            positions = position + tl.arange(0, _CONVOLVED_STEPS)[:, None]
            is_step = positions < end
            convolved = tl.zeros((_CONVOLVED_STEPS, PADDED_DIM), tl.float32)
            for tap in tl.static_range(TAPS):
                earlier = positions - (TAPS - 1 - tap)
                inputs = _load_inputs(
                    new_inputs, ring, earlier, channels, is_step & is_dim, start, projected_width, WIDTH, RING_ROWS
                )
                convolved += inputs * tl.load(kernel + tap * CHANNELS + channels, is_dim, 0.0)
            convolved *= tl.sigmoid(convolved)
            step_rows = steps + (first_step + positions - state_position) * WIDTH
            if is_value:
                b_channel = CHANNELS + value_head
                a_channel = b_channel + VALUE_HEADS
                b = _load_inputs(
                    new_inputs, ring, positions, b_channel, is_step, start, projected_width, WIDTH, RING_ROWS
                )
                a = _load_inputs(
                    new_inputs, ring, positions, a_channel, is_step, start, projected_width, WIDTH, RING_ROWS
                )
                a += tl.load(dt_bias + value_head)
                # 1 + exp(a) would round a small softplus away, which decides how long a head remembers.
                softplus = tl.where(a < -8, tl.exp(a), tl.maximum(a, 0) + tl.log(1 + tl.exp(-tl.abs(a))))
                tl.store(step_rows + b_channel, tl.sigmoid(b), is_step)
                tl.store(step_rows + a_channel, tl.exp(softplus * tl.load(decay_rates + value_head)), is_step)
            else:
                convolved *= tl.rsqrt(tl.sum(convolved * convolved, 1)[:, None] + _L2_NORM_EPS)
            tl.store(step_rows + channels, convolved, is_step & is_dim)


@triton.jit
def _keep_inputs(
    projected,
    rings,
    stretches,
    projected_width,
    WIDTH: tl.constexpr,
    CHANNELS_PER_PROGRAM: tl.constexpr,
    TAPS: tl.constexpr,
    RING_ROWS: tl.constexpr,
):
    """Copy the new inputs that a later pass may need into the ring buffers, over those that `_convolve` has read."""
    channels = tl.program_id(1) * CHANNELS_PER_PROGRAM + tl.arange(0, CHANNELS_PER_PROGRAM)
    for index in range(tl.program_id(0), tl.load(stretches), tl.num_programs(0)):
        slot, _state_position, start, rollback_floor, end, first_token, _first_step = _load_stretch(stretches, index)
        for position in range(tl.maximum(rollback_floor - (TAPS - 1), start), end):
            inputs = tl.load(
                projected + (first_token + position - start) * projected_width + channels, channels < WIDTH
            )
            ring_row = slot * RING_ROWS + position % RING_ROWS
            tl.store(rings + ring_row * WIDTH + channels, inputs.to(tl.float32), channels < WIDTH)


@triton.jit
def _run_delta_rule(
    steps,
    states,
    stretches,
    outputs,
    query_scale,
    KEY_HEADS: tl.constexpr,
    VALUE_HEADS: tl.constexpr,
    KEY_DIM: tl.constexpr,
    VALUE_DIM: tl.constexpr,
    PADDED_KEY_DIM: tl.constexpr,
    COLUMNS: tl.constexpr,
    IS_TILED: tl.constexpr,
):
    """Run the recurrence of `delta_rule.stepwise`, and store the state at the rollback floor."""
    CHANNELS: tl.constexpr = 2 * KEY_HEADS * KEY_DIM + VALUE_HEADS * VALUE_DIM
    WIDTH: tl.constexpr = CHANNELS + 2 * VALUE_HEADS
    head = tl.program_id(1)
    key_head = head % KEY_HEADS if IS_TILED else head // (VALUE_HEADS // KEY_HEADS)
    key_dims = tl.arange(0, PADDED_KEY_DIM)[:, None]
    value_dims = tl.program_id(2) * COLUMNS + tl.arange(0, COLUMNS)[None, :]
    is_key = key_dims < KEY_DIM
    is_value = value_dims < VALUE_DIM

    for index in range(tl.program_id(0), tl.load(stretches), tl.num_programs(0)):
        slot, state_position, start, rollback_floor, end, first_token, first_step = _load_stretch(stretches, index)
        cells = states + ((slot * VALUE_HEADS + head) * KEY_DIM + key_dims) * VALUE_DIM + value_dims
        stored_key_dims = tl.where(state_position > 0, KEY_DIM, 0)  # at position 0, the memory is an earlier request's
        state = tl.load(cells, (key_dims < stored_key_dims) & is_value, 0.0)
        for position in range(state_position, end):
            step = steps + (first_step + position - state_position) * WIDTH
            query = tl.load(step + key_head * KEY_DIM + key_dims, is_key, 0.0)
            key = tl.load(step + (KEY_HEADS + key_head) * KEY_DIM + key_dims, is_key, 0.0)
            value = tl.load(step + 2 * KEY_HEADS * KEY_DIM + head * VALUE_DIM + value_dims, is_value, 0.0)
            state *= tl.load(step + CHANNELS + VALUE_HEADS + head)
            correction = (value - tl.sum(state * key, 0)[None, :]) * tl.load(step + CHANNELS + head)
            state += key * correction
            if position + 1 == rollback_floor:
                tl.store(cells, state, is_key & is_value)
            if position >= start:
                output = outputs + ((first_token + position - start) * VALUE_HEADS + head) * VALUE_DIM + value_dims
                tl.store(output, tl.sum(state * query, 0)[None, :] * query_scale, is_value)


@triton.jit
def _gate_heads(
    outputs,
    projected,
    gain,
    y,
    eps,
    projected_width,
    VALUE_HEADS: tl.constexpr,
    VALUE_DIM: tl.constexpr,
    PADDED_HEADS: tl.constexpr,
    PADDED_DIM: tl.constexpr,
    IS_SIGMOID: tl.constexpr,
):
    """Norm each head of a token, and multiply it by the activation of the gate, which ends the token's inputs."""
    token = tl.program_id(0).to(tl.int64)
    heads = tl.arange(0, PADDED_HEADS)[:, None]
    dims = tl.arange(0, PADDED_DIM)[None, :]
    is_element = (heads < VALUE_HEADS) & (dims < VALUE_DIM)
    offsets = heads * VALUE_DIM + dims
    values = tl.load(outputs + token * VALUE_HEADS * VALUE_DIM + offsets, is_element, 0.0)
    values *= tl.rsqrt(tl.sum(values * values, 1)[:, None] / VALUE_DIM + eps)
    values *= tl.load(gain + dims, dims < VALUE_DIM, 0.0)
    gates = projected + (token + 1) * projected_width - VALUE_HEADS * VALUE_DIM
    gate = tl.load(gates + offsets, is_element, 0.0).to(tl.float32)
    values *= tl.sigmoid(gate) if IS_SIGMOID else gate * tl.sigmoid(gate)
    tl.store(y + token * VALUE_HEADS * VALUE_DIM + offsets, values.to(y.dtype.element_ty), is_element)


@torch.overrides.wrap_torch_function(lambda projected, *others: (projected,))
def mix(projected: Tensor, weights: DeltaWeights, states: Tensor, rings: Tensor, stretches: Tensor) -> Tensor:
    """Return what `DeltaMixer` does. `states` and `rings` are one layer's in `RecurrentCache`. All are contiguous."""
    config = weights.config
    token_count, projected_width = projected.shape
    slots = len(states)
    width = rings.shape[1]
    max_stretches = min(token_count, slots)
    stretch_programs = min(max_stretches, MAX_STRETCH_PROGRAMS)
    ring_sizes = {"TAPS": config.convolution, "RING_ROWS": len(rings) // slots}
    value_sizes = {"VALUE_HEADS": config.value_heads, "VALUE_DIM": config.value_dim}
    head_sizes = {"KEY_HEADS": config.key_heads, "KEY_DIM": config.key_dim, **value_sizes}

    steps = rings.new_empty((token_count + max_stretches * MAX_REPLAY_TOKENS, width))
    head_count = 2 * config.key_heads + config.value_heads
    launch(
        _convolve,
        (stretch_programs, head_count, triton.cdiv(token_count, _TOKENS_PER_CONVOLVING_PROGRAM)),
        projected,
        rings,
        stretches,
        weights.convolution,
        weights.decay_rates,
        weights.dt_bias,
        steps,
        projected_width,
        PADDED_DIM=triton.next_power_of_2(max(config.key_dim, config.value_dim)),
        **head_sizes,
        **ring_sizes,
        num_warps=4,
    )
    launch(
        _keep_inputs,
        (stretch_programs, triton.cdiv(width, _KEPT_CHANNELS)),
        projected,
        rings,
        stretches,
        projected_width,
        WIDTH=width,
        CHANNELS_PER_PROGRAM=_KEPT_CHANNELS,
        **ring_sizes,
        num_warps=4,
    )
    # The tokens that pad a batch belong to no stretch, and keep these zeros.
    outputs = rings.new_zeros((token_count, config.value_heads * config.value_dim))
    launch(
        _run_delta_rule,
        (stretch_programs, config.value_heads, triton.cdiv(config.value_dim, _STATE_COLUMNS)),
        steps,
        states,
        stretches,
        outputs,
        config.key_dim**-0.5,
        PADDED_KEY_DIM=triton.next_power_of_2(config.key_dim),
        COLUMNS=_STATE_COLUMNS,
        IS_TILED=config.tiled,
        **head_sizes,
        num_warps=1,
    )
    y = projected.new_empty(outputs.shape)
    launch(
        _gate_heads,
        (token_count,),
        outputs,
        projected,
        weights.norm,
        y,
        weights.norm_eps,
        projected_width,
        PADDED_HEADS=triton.next_power_of_2(config.value_heads),
        PADDED_DIM=triton.next_power_of_2(config.value_dim),
        IS_SIGMOID=config.sigmoid_gate,
        **value_sizes,
        num_warps=8,
    )
    return y
