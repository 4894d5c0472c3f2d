"""Lists the tensors of DeepSeek-V4's built-in drafter, with their shapes and the formats in which they are published.

The drafter's layers are called *stages*, with names `mtp.N.*`. A *mixer* (`hc_*`) is a hyper-connection, which mixes
several residual streams. Any tensor may be stored as plain floats. Otherwise a quantised matrix is two tensors:

- FP8: NAME.weight in F8_E4M3 [out, in], and NAME.scale in F8_E8M0 for each tile of 128 x 128, or 32 x 32 in V4.1.
- FP4: NAME.weight in I8 [out, in / 2], and NAME.scale in F8_E8M0 for each 32 inputs of a row.
"""

from collections.abc import Iterable
from math import ceil
from typing import Literal, NamedTuple

from dspark.drafters.deepseek_v4.config import V4Config
from dspark.models.files.weight_files import DRAFTER_PREFIX

# The drafter shares these two with the target.
EMBEDDING = "embed.weight"
HEAD = "head.weight"
FP4_GROUP_SIZE = 32
"""The number of inputs that share one FP4 scale."""
EXPERT_MATRICES = ("w1", "w3", "w2")
"""The names of an expert's gate, up and down projections."""

Shape = tuple[int, ...]


class ExpectedV4Tensor(NamedTuple):
    """One expected tensor. `shape` counts values, as [out, in] for a matrix. `tile` is the size of FP8's tiles."""

    shape: Shape
    format: Literal["F32", "BF16", "FP8", "FP4"]
    tile: int = 0


def stage_count(names: Iterable[str]) -> int:
    """Count the stages of a checkpoint with these tensor names."""
    numbers = {name.split(".")[1] for name in names if name.startswith(DRAFTER_PREFIX)}
    return sum(number.isdecimal() for number in numbers)


def expected_tensors(c: V4Config) -> dict[str, ExpectedV4Tensor]:
    """Return every tensor that the network reads, except the quantisation scales."""
    d = c.hidden_size
    last_stage_prefix = f"mtp.{c.stages - 1}."
    entries = {
        EMBEDDING: ExpectedV4Tensor((c.vocab_size, d), "BF16"),
        HEAD: ExpectedV4Tensor((c.vocab_size, d), "BF16"),
        "mtp.0.main_proj.weight": ExpectedV4Tensor((d, c.tap_width), "FP8", c.design.tile),
        "mtp.0.main_norm.weight": ExpectedV4Tensor((d,), "BF16"),
    }
    stage = _stage_tensors(c)
    for number in range(c.stages):
        entries |= {f"mtp.{number}.{name}": entry for name, entry in stage.items()}
    entries[f"{last_stage_prefix}norm.weight"] = ExpectedV4Tensor((d,), "BF16")
    if not c.design.delays_read_weights:
        entries |= _mixer_tensors(c, f"{last_stage_prefix}hc_head", c.streams, scales=1)
    return entries | {
        **dict.fromkeys(markov(c), ExpectedV4Tensor((c.vocab_size, c.markov_rank), "BF16")),
        f"{last_stage_prefix}confidence_head.proj.weight": ExpectedV4Tensor((1, d + c.markov_rank), "BF16"),
    }


def markov(c: V4Config) -> list[str]:
    """Return the names of the Markov head's embedding of the previous token, and of its projection to logits."""
    return [f"mtp.{c.stages - 1}.markov_head.{name}.weight" for name in c.design.markov]


def in_file(name: str, entry: ExpectedV4Tensor) -> dict[str, tuple[str, Shape]]:
    """Return the dtype and shape that a safetensors file must have for this tensor, and for its scales if any."""
    if entry.format in ("F32", "BF16"):
        return {name: (entry.format, entry.shape)}
    rows, columns = entry.shape
    if entry.format == "FP8":
        tiles = ceil(rows / entry.tile), ceil(columns / entry.tile)
        return {name: ("F8_E4M3", entry.shape), scale_of(name): ("F8_E8M0", tiles)}
    return {name: ("I8", (rows, columns // 2)), scale_of(name): ("F8_E8M0", (rows, ceil(columns / FP4_GROUP_SIZE)))}


def scale_of(name: str) -> str:
    """Return the name of the tensor that holds a quantised matrix's scales."""
    return name.removesuffix("weight") + "scale"


def _stage_tensors(c: V4Config) -> dict[str, ExpectedV4Tensor]:
    d = c.hidden_size
    heads_width = c.heads * c.head_dim
    groups_width = c.groups * c.group_rank
    tile = c.design.tile
    expert_shapes = dict(
        zip(EXPERT_MATRICES, ((c.expert_size, d), (c.expert_size, d), (d, c.expert_size)), strict=True)
    )
    return {
        **_mixer_tensors(c, "hc_attn", (2 + c.streams) * c.streams, scales=3),
        "attn_norm.weight": ExpectedV4Tensor((d,), "BF16"),
        "attn.wq_a.weight": ExpectedV4Tensor((c.query_rank, d), "FP8", tile),
        "attn.q_norm.weight": ExpectedV4Tensor((c.query_rank,), "BF16"),
        "attn.wq_b.weight": ExpectedV4Tensor((heads_width, c.query_rank), "FP8", tile),
        "attn.wkv.weight": ExpectedV4Tensor((c.head_dim, d), "FP8", tile),
        "attn.kv_norm.weight": ExpectedV4Tensor((c.head_dim,), "BF16"),
        "attn.attn_sink": ExpectedV4Tensor((c.heads,), "F32"),
        "attn.wo_a.weight": ExpectedV4Tensor((groups_width, heads_width // c.groups), "FP8", tile),
        "attn.wo_b.weight": ExpectedV4Tensor((d, groups_width), "FP8", tile),
        **_mixer_tensors(c, "hc_ffn", (2 + c.streams) * c.streams, scales=3),
        "ffn_norm.weight": ExpectedV4Tensor((d,), "BF16"),
        "ffn.gate.weight": ExpectedV4Tensor((c.experts, d), "BF16"),
        "ffn.gate.bias": ExpectedV4Tensor((c.experts,), "F32"),
        **{
            f"ffn.shared_experts.{w}.weight": ExpectedV4Tensor(shape, "FP8", tile) for w, shape in expert_shapes.items()
        },
        **{
            f"ffn.experts.{n}.{w}.weight": ExpectedV4Tensor(shape, "FP4")
            for n in range(c.experts)
            for w, shape in expert_shapes.items()
        },
    }


def _mixer_tensors(c: V4Config, name: str, outputs: int, scales: int) -> dict[str, ExpectedV4Tensor]:
    return {
        f"{name}_fn": ExpectedV4Tensor((outputs, c.streams * c.hidden_size), "F32"),
        f"{name}_base": ExpectedV4Tensor((outputs,), "F32"),
        f"{name}_scale": ExpectedV4Tensor((scales,), "F32"),
    }
