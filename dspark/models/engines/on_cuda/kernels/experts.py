"""The routed experts of an MoE layer: routing, two grouped products, and the weighted sum.

A *choice* is one of a token's experts, and has the number `token * ACTIVE + rank`. Routing appends each choice to its
expert's list, and each chosen expert to the list of *busy* experts. The products run only for those, so the
grids depend only on the number of tokens, and a pass reads only the experts that it needs.

The lists are filled by integer atomics, in any order. That changes no bit, since a row's product does not depend on its
place in a tile. Of equal scores the lower expert wins, and a token's experts are added in the order of their ranks.
"""

import math
from typing import NamedTuple

import torch
import triton
import triton.language as tl
from torch import Tensor

from dspark.models.engines.on_cuda.kernels.launch import launch
from dspark.models.engines.on_cuda.kernels.weights import finish_sums, load_weights
from dspark.models.engines.on_torch.routed_experts import ExpertProjection, ExpertWeights

TILE_ROWS = (16, 64)
"""The choices that a program multiplies at a time, for few and for many tokens. The other sizes are always the same."""
_TILE_COLUMNS = 64
_TILE_FEATURES = 64
_SUMMED_FEATURES = 1024


class _Routing(NamedTuple):
    """The lists of one pass, in int32."""

    counts: Tensor
    """The length of each expert's list, and last the number of busy experts."""
    busy_experts: Tensor
    choices: Tensor
    """The list of each expert [experts, tokens]."""


@triton.jit(do_not_specialize=["token_count"])
def _route(
    scores,
    output_scales,
    routing_weights,
    counts,
    busy_experts,
    choices,
    token_count,
    EXPERTS: tl.constexpr,
    PADDED_EXPERTS: tl.constexpr,
    ACTIVE: tl.constexpr,
    PADDED_ACTIVE: tl.constexpr,
    SOFTMAX_OF_ALL: tl.constexpr,
):
    token = tl.program_id(0)
    experts = tl.arange(0, PADDED_EXPERTS)
    ranks = tl.arange(0, PADDED_ACTIVE)
    is_rank = ranks < ACTIVE
    is_free = experts < EXPERTS
    all_scores = tl.load(scores + token * EXPERTS + experts, is_free, -float("inf")).to(tl.float32)
    # Even with NaN, a token must choose different experts, or a list would overflow.
    ordered_scores = tl.where(all_scores > -float("inf"), all_scores, -float("inf"))
    chosen = tl.zeros((PADDED_ACTIVE,), tl.int32)
    chosen_scores = tl.full((PADDED_ACTIVE,), -float("inf"), tl.float32)
    for rank in range(ACTIVE):
        best_score = tl.max(tl.where(is_free, ordered_scores, -float("inf")))
        best_expert = tl.min(tl.where(is_free & (ordered_scores == best_score), experts, PADDED_EXPERTS))
        chosen = tl.where(ranks == rank, best_expert, chosen)
        chosen_scores = tl.where(ranks == rank, best_score, chosen_scores)
        is_free &= experts != best_expert

    peak = tl.max(chosen_scores)
    weights = tl.exp(chosen_scores - peak)
    weights /= tl.sum(tl.exp(all_scores - peak)) if SOFTMAX_OF_ALL else tl.sum(weights)
    if output_scales is not None:
        weights *= tl.load(output_scales + chosen).to(tl.float32)
    tl.store(routing_weights + token * ACTIVE + ranks, weights, is_rank)

    places = tl.atomic_add(counts + chosen, 1, is_rank, sem="relaxed")
    tl.store(choices + chosen * token_count + places, token * ACTIVE + ranks, is_rank)
    is_first = is_rank & (places == 0)
    busy_places = tl.atomic_add(counts + EXPERTS + tl.zeros_like(ranks), 1, is_first, sem="relaxed")
    tl.store(busy_experts + busy_places, chosen, is_first)


@triton.jit(do_not_specialize=["token_count"])
def _multiply_experts(
    x,
    y,
    counts,
    busy_experts,
    choices,
    codes,
    scales,
    factors,
    bias,
    gate_codes,
    gate_scales,
    gate_factors,
    gate_bias,
    limit,
    slope,
    cubic,
    offset,
    token_count,
    out_features,
    in_features,
    FORMAT: tl.constexpr,
    GATE_FORMAT: tl.constexpr,
    EXPERTS: tl.constexpr,
    CHOICES_PER_INPUT: tl.constexpr,
    ROWS: tl.constexpr,
    COLUMNS: tl.constexpr,
    FEATURES: tl.constexpr,
    HAS_WHOLE_STEPS: tl.constexpr,
):
    if tl.program_id(1) < tl.load(counts + EXPERTS):
        expert = tl.load(busy_experts + tl.program_id(1))
        choice_count = tl.load(counts + expert)
        outputs = tl.program_id(0) * COLUMNS + tl.arange(0, COLUMNS)
        weight_rows = expert * out_features + tl.minimum(outputs, out_features - 1)
        features = tl.arange(0, FEATURES)[None, :]
        for first_place in range(tl.program_id(2) * ROWS, choice_count, tl.num_programs(2) * ROWS):
            places = first_place + tl.arange(0, ROWS)
            own_choices = tl.load(choices + expert * token_count + places, places < choice_count, 0).to(tl.int64)
            is_row = places[:, None] < choice_count
            x_tile = x + own_choices[:, None] // CHOICES_PER_INPUT * in_features + features
            sums = tl.zeros((COLUMNS, ROWS), tl.float32)
            gate_sums = tl.zeros((COLUMNS, ROWS), tl.float32)
            for start in range(0, in_features, FEATURES):
                is_input = is_row if HAS_WHOLE_STEPS else is_row & (features < in_features - start)
                inputs = tl.trans(tl.load(x_tile + start, is_input, 0.0))
                weights = load_weights(
                    codes, scales, weight_rows, start, in_features, FORMAT, FEATURES, HAS_WHOLE_STEPS
                )
                sums = tl.dot(weights, inputs, sums)
                if gate_codes is not None:
                    weights = load_weights(
                        gate_codes, gate_scales, weight_rows, start, in_features, GATE_FORMAT, FEATURES, HAS_WHOLE_STEPS
                    )
                    gate_sums = tl.dot(weights, inputs, gate_sums)
            result = finish_sums(tl.trans(sums), factors, bias, weight_rows)
            if gate_codes is not None:  # as in `Gating`
                gate = finish_sums(tl.trans(gate_sums), gate_factors, gate_bias, weight_rows)
                gate = tl.where(gate > limit, limit, gate)
                up = tl.clamp(result, -limit, limit) + offset
                result = gate * tl.sigmoid(gate * (slope + cubic * gate * gate)) * up
            addresses = y + own_choices[:, None] * out_features + outputs[None, :]
            tl.store(addresses, result.to(y.dtype.element_ty), is_row & (outputs[None, :] < out_features))


@triton.jit
def _sum_experts(outputs, routing_weights, y, width, ACTIVE: tl.constexpr, FEATURES: tl.constexpr):
    token = tl.program_id(0).to(tl.int64)
    features = tl.program_id(1) * FEATURES + tl.arange(0, FEATURES)
    total = tl.zeros((FEATURES,), tl.float32)
    for rank in tl.static_range(ACTIVE):
        choice = token * ACTIVE + rank
        output = tl.load(outputs + choice * width + features, features < width, 0.0).to(tl.float32)
        total += tl.load(routing_weights + choice) * output
    tl.store(y + token * width + features, total.to(y.dtype.element_ty), features < width)


def choose_tile_rows(weights: ExpertWeights, token_count: int) -> int:
    """Return the smaller tile if it holds the choices of an average expert."""
    few_rows, many_rows = TILE_ROWS
    return few_rows if token_count * weights.config.active <= few_rows * weights.config.count else many_rows


@torch.overrides.wrap_torch_function(lambda x, *others: (x,))
def run_experts(x: Tensor, scores: Tensor, weights: ExpertWeights, tile_rows: int) -> Tensor:
    """Return what `RoutedExperts` does. All tensors are contiguous, and `tile_rows` is one of `TILE_ROWS`."""
    config = weights.config
    token_count, hidden_size = x.shape
    routing = _Routing(
        counts=x.new_zeros(config.count + 1, dtype=torch.int32),
        busy_experts=x.new_empty(config.count, dtype=torch.int32),
        choices=x.new_empty((config.count, token_count), dtype=torch.int32),
    )
    routing_weights = x.new_empty((token_count, config.active), dtype=torch.float32)
    launch(
        _route,
        (token_count,),
        scores,
        weights.output_scales,
        routing_weights,
        *routing,
        token_count,
        EXPERTS=config.count,
        PADDED_EXPERTS=triton.next_power_of_2(config.count),
        ACTIVE=config.active,
        PADDED_ACTIVE=triton.next_power_of_2(config.active),
        SOFTMAX_OF_ALL=config.softmax_of_all,
        num_warps=1,
    )
    gate, up, down = weights.projections
    activations = _multiply(x, up, gate, weights, routing, tile_rows)
    outputs = _multiply(activations, down, None, weights, routing, tile_rows)
    y = torch.empty_like(x)
    grid = (token_count, triton.cdiv(hidden_size, _SUMMED_FEATURES))
    launch(
        _sum_experts, grid, outputs, routing_weights, y, hidden_size, ACTIVE=config.active, FEATURES=_SUMMED_FEATURES
    )
    return y


def _multiply(
    x: Tensor,
    projection: ExpertProjection,
    gate: ExpertProjection | None,
    weights: ExpertWeights,
    routing: _Routing,
    tile_rows: int,
) -> Tensor:
    """Return the product of each choice. With a `gate`, `x` has a row for each token, and otherwise for each choice."""
    config = weights.config
    token_count = routing.choices.shape[1]
    choice_count = token_count * config.active
    out_features = len(projection.matrix.codes) // config.count
    in_features = x.shape[1]
    y = x.new_empty((choice_count, out_features))
    # A popular expert has several times the average number of choices. Its programs take several tiles each.
    programs_per_list = math.ceil(choice_count / config.count / tile_rows)
    launch(
        _multiply_experts,
        (triton.cdiv(out_features, _TILE_COLUMNS), min(config.count, choice_count), programs_per_list),
        x,
        y,
        *routing,
        *_list_tensors(projection),
        *(_list_tensors(gate) if gate else [None] * 4),
        *map(float, weights.gating),
        token_count,
        out_features,
        in_features,
        FORMAT=projection.matrix.format.value,
        GATE_FORMAT=gate.matrix.format.value if gate else None,
        EXPERTS=config.count,
        CHOICES_PER_INPUT=config.active if gate else 1,
        ROWS=tile_rows,
        COLUMNS=_TILE_COLUMNS,
        FEATURES=_TILE_FEATURES,
        HAS_WHOLE_STEPS=in_features % _TILE_FEATURES == 0,
        num_warps=4,
        num_stages=4,
    )
    return y


def _list_tensors(projection: ExpertProjection) -> list[Tensor | None]:
    matrix = projection.matrix
    return [matrix.codes, matrix.scales, matrix.factors, projection.bias]
