"""The DSpark drafter of DeepSeek-V4 and V4.1, for a whole batch at once.

Its context is taps. One pass of its layers (stages) over the last committed token (the anchor) and noise tokens
computes a block of draft positions. W2 W1[prev] is the Markov head's low-rank bigram bias.

    context  c = main_norm(main_proj(taps))             every stage caches a key of c for a sliding window
    block    [anchor, noise, ...] at n, n + 1, ...      every row sees the same context and the whole block
    heads    h = weighted sum of residual streams       row j drafts position n + 1 + j
             logits = head(norm(h)) + W2 W1[prev]       prev starts as the anchor
             confidence = sigmoid(w . [h ; W1[prev]])   of h before the norm

Source: `inference/model.py` of DeepSeek-V4-Flash-0731 and of V4.1-Flash; `config.V4Design` lists how they differ.
Tensor parallelism shards the routed experts and the vocabulary, which are 95 % of the weights, and replicates the rest.
So a round has one all-reduce for each stage, and one for the anchors' embeddings.

DeepSeek's code rounds the inputs of its matrices to FP8, which dspark does not. On a CPU, the experts' activations have
8 bits, or 16 with `--dtype packed16`. How these roundings and the rounding of keys affect acceptance has not been
measured.
"""

from collections.abc import Mapping
from copy import replace

import torch
from torch import Tensor
from torch.nn import functional as F

from dspark.drafters.blocks.on_torch.block_network import TorchBlockNetwork
from dspark.drafters.deepseek_v4.config import V4Config
from dspark.drafters.deepseek_v4.small_steps import small_steps
from dspark.drafters.deepseek_v4.stage import V4RopeTables, V4Stage, V4StreamMixer, combine_streams, rms_norm
from dspark.drafters.deepseek_v4.tensors import EMBEDDING, HEAD, markov
from dspark.drafters.deepseek_v4.weights import V4WeightLoader
from dspark.models.config import ModelConfigError
from dspark.models.engines.partition import part_of
from dspark.models.engines.shares import NetworkRanks
from dspark.models.files.safetensors_file import RawTensor


class V4Network(TorchBlockNetwork[Tensor]):
    """The drafter's network, built from the checkpoint's tensors `stored`. With `ranks`, it is one rank's shard.

    Its KV cache (`memory`) is a ring buffer of keys [stages, slots, sliding window, head_dim]. RoPE is already applied
    to them, so their order does not matter. `int8_activations` gives the experts 8-bit activations on a CPU.
    """

    config: V4Config

    def __init__(
        self,
        config: V4Config,
        stored: Mapping[str, RawTensor],
        device: str = "cpu",
        dtype: torch.dtype = torch.float32,
        ranks: NetworkRanks | None = None,
        int8_activations: bool = False,
    ) -> None:
        c = config
        rank, rank_count = (ranks.rank, ranks.size) if ranks else (0, 1)
        if rank_count > c.experts:
            raise ModelConfigError(
                f"--tensor-parallel-size {rank_count}: each rank needs one of the {c.experts} experts"
            )
        self._vocab_shard = part_of(c.vocab_size, rank, rank_count)
        local_experts = part_of(c.experts, rank, rank_count)
        self.config = replace(c, draft_vocab_size=len(self._vocab_shard))
        self.device = torch.device(device)
        self.dtype = dtype
        self._all_reduce = ranks.sum_tensor if ranks else lambda whole: whole
        weights = V4WeightLoader(stored, self.device, dtype, c.design.tile, int8_activations)
        last_stage_prefix = f"mtp.{c.stages - 1}."
        self._embedding = weights.table(EMBEDDING, self._vocab_shard)
        self._noise_embedding = weights.floats(EMBEDDING, range(c.noise_token_id, c.noise_token_id + 1))
        self._tap_projection = weights.matrix("mtp.0.main_proj.weight")
        self._main_norm = weights.floats("mtp.0.main_norm.weight")
        steps = small_steps(c, self.device)
        self.uses_kernels = steps.uses_kernels
        self._stages = [
            V4Stage(c, weights, f"mtp.{number}.", local_experts, self._all_reduce, steps) for number in range(c.stages)
        ]
        self._last_mixer = (
            None if c.design.delays_read_weights else V4StreamMixer(c, weights, f"{last_stage_prefix}hc_head", steps)
        )
        self._norm = weights.floats(f"{last_stage_prefix}norm.weight")
        self._head = weights.matrix(HEAD, self._vocab_shard)
        w1_name, w2_name = markov(c)
        # Sampled tokens index this table, and a draft's latency must not depend on them. So it is copied into RAM.
        self._markov_w1 = weights.table(w1_name).clone()
        self._markov_w2 = weights.matrix(w2_name, self._vocab_shard)
        self._confidence = weights.floats(f"{last_stage_prefix}confidence_head.proj.weight")
        inverse_frequencies = c.rope_theta ** (-torch.arange(0, c.rotated, 2) / c.rotated)
        signed_frequencies = torch.stack((-inverse_frequencies, inverse_frequencies), -1).flatten()
        self._frequencies = F.pad(signed_frequencies, (c.head_dim - c.rotated, 0)).to(self.device)
        self._rows = torch.arange(c.block_size, device=self.device)
        self._ring_indices = torch.arange(c.sliding_window, device=self.device)

    def new_memory(self, slots: int, length: int) -> Tensor:
        c = self.config
        return torch.zeros(c.stages, slots, c.sliding_window, c.head_dim, device=self.device, dtype=self.dtype)

    def clear(self, memory: Tensor, slot: int) -> None:
        memory[:, slot].zero_()

    def write_context(self, memory: Tensor, taps: Tensor, slots: Tensor, positions: Tensor) -> None:
        context = rms_norm(self._tap_projection(taps), self.config, self._main_norm).to(self.dtype)
        rotation = self._rotation(positions)
        indices = positions % self.config.sliding_window
        for stage, ring in zip(self._stages, memory.unbind(), strict=True):
            ring[slots, indices] = stage.attention.keys(context, rotation).to(self.dtype)

    def blocks(self, memory: Tensor, slots: Tensor, ends: Tensor, anchors: Tensor, span: int) -> Tensor:
        c = self.config
        rows = torch.cat(
            (self._embed(anchors)[:, None], self._noise_embedding.expand(len(slots), c.block_size - 1, -1)), 1
        )
        streams = rows[:, :, None].expand(-1, -1, c.streams, -1)
        rotation = self._rotation(ends[:, None] + self._rows)
        is_masked = F.pad(self._ring_indices >= ends[:, None], (0, c.block_size))[:, None, None]
        read_weights = None
        for stage, ring in zip(self._stages, memory.unbind(), strict=True):
            streams, read_weights = stage(streams, read_weights, rotation, ring[slots], is_masked)
        if self._last_mixer is not None:
            read_weights = self._last_mixer.logits(streams).sigmoid() + c.stream_eps
        return combine_streams(streams, read_weights)

    def base_logits(self, hidden: Tensor) -> Tensor:
        return self._head(rms_norm(hidden, self.config, self._norm))

    def condition_on_previous(
        self, base: Tensor, hidden: Tensor, previous: Tensor, state: Tensor | None
    ) -> tuple[Tensor, None]:
        return base + self._markov_w2(self._markov_w1[previous].float()), None

    def confidence_logits(self, hidden: Tensor, previous: Tensor) -> Tensor:
        return F.linear(torch.cat((hidden, self._markov_w1[previous].float()), -1), self._confidence).squeeze(-1)

    def _embed(self, tokens: Tensor) -> Tensor:
        """Look up embeddings. With a sharded vocabulary, an all-reduce brings each from the rank that has it."""
        if len(self._vocab_shard) == self.config.vocab_size:
            return self._embedding[tokens].float()
        indices = tokens - self._vocab_shard.start
        clamped_indices = indices.clamp(0, len(self._vocab_shard) - 1)
        return self._all_reduce(self._embedding[clamped_indices].float() * (clamped_indices == indices)[:, None])

    def _rotation(self, positions: Tensor) -> V4RopeTables:
        angles = positions[..., None, None] * self._frequencies
        return V4RopeTables(angles.cos(), angles.sin())
