"""The DSpark drafter's network on torch.

Its context is taps. One forward pass over the last committed token (the anchor) and mask tokens computes a whole block
of draft positions. A Markov head then adds a low-rank bigram bias to each position's logits, left to right, as the
drafts are sampled. A confidence head predicts whether each draft will be accepted.

    context  H = hidden_norm(fc(taps))                                one row per committed position below the anchor
    block    [anchor, mask, mask, ...] at positions n, n+1, ...       the anchor sits at its own true position
    layer    q from the block; k, v from [H ; block]                  H gets no input norm; the block is bidirectional
    heads    U = lm_head(norm(h)); row j drafts the token after it    the anchor row already drafts the first token
    Markov   logits_j = U_j + W2 W1[prev]                             prev in target ids, starting with the anchor
      gated  W1[prev] times sigmoid(G [h_j ; W1[prev]])
      rnn    tanh(o) for W1[prev]; g, c, o = J [s ; W1[prev] ; h_j]   s starts at 0, and g blends it with tanh(c)
    conf.    c_j = sigmoid(w . [h_j ; W1[prev]])                      sees x_<j only

DFlash has neither of these two heads. DFlash 2 instead has a *selector*, which keeps the top k of U_j, and adds the sum
of P[prev] * (W h_j) * S[c] to each candidate c. P and S are its predecessor and successor codebooks.

Source: the DSpark paper (arXiv 2607.05147) and its published Qwen3 checkpoints. Training and serving share this code,
and differ in the operators and the attention that the caller passes. lm_head and W2 are indexed by the ids of
the drafter's reduced vocabulary, which the checkpoint's `d2t` maps to the target's ids.
"""

from collections.abc import Callable, Mapping
from pathlib import Path

import torch
from torch import Tensor
from torch.nn import functional as F

from dspark.drafters.blocks.drafter_config import DrafterConfig
from dspark.drafters.blocks.on_torch.block_network import TorchBlockNetwork
from dspark.drafters.blocks.on_torch.drafter_contexts import BlockAttention, ContextMemory, SlotAttention
from dspark.drafters.blocks.on_torch.drafter_layers import DraftLayer
from dspark.drafters.blocks.on_torch.drafter_operators import DrafterOperators, Operator
from dspark.drafters.blocks.on_torch.fused_operators import FusedOperators, JoinedHeads
from dspark.drafters.blocks.shapes import MARKOV_MIXERS, check_drafter
from dspark.drafters.blocks.stored_drafter import StoredDrafter
from dspark.models.engines.on_cuda.paged_attention import PagedAttention, PagedOperators
from dspark.models.engines.on_torch.linear import Linear
from dspark.models.engines.on_torch.loading import as_tensor
from dspark.models.engines.on_torch.rotation import RopeTable
from dspark.models.engines.shares import RankShare
from dspark.models.shapes import EMBED

_SELECTOR_TENSOR_NAMES = ("hidden_projection.weight", "predecessor_codebook", "successor_codebook")


class DrafterNetwork(TorchBlockNetwork[ContextMemory]):
    """The stateless network, whose KV cache belongs to the caller.

    `weights` has the checkpoint's names, such as `layers.0.self_attn.q_proj.weight`, plus the target's
    `embed_tokens.weight`. Raises ModelConfigError for a missing tensor or a wrong shape.

    With `paged_operators`, it runs on those and over the paged KV cache. Otherwise `linear` makes its products.
    """

    config: DrafterConfig

    def __init__(
        self,
        config: DrafterConfig,
        weights: Mapping[str, Tensor],
        *,
        linear: Callable[[Tensor], Operator] = Linear,
        paged_operators: PagedOperators | None = None,
        max_positions: int | None = None,
        share: RankShare | None = None,
    ) -> None:
        self.config = config
        self.is_sharded = share is not None
        self.paged_operators = paged_operators
        self.uses_kernels = paged_operators is not None and paged_operators.uses_kernels
        operators = FusedOperators(paged_operators) if paged_operators else DrafterOperators(linear)
        all_reduce = share.ranks.sum_tensor if share else None
        check_drafter(config, weights, embedding=True)
        self.embed = weights[EMBED]
        self.device = self.embed.device
        self.dtype = self.embed.dtype
        self._norm = operators.norm(weights["norm.weight"], config.rms_eps)
        self._hidden_norm = operators.norm(weights["hidden_norm.weight"], config.rms_eps)
        self._fc = operators.product(weights["fc.weight"])
        self._layers = [
            DraftLayer(config, index, _strip_prefix(f"layers.{index}.", weights), operators, all_reduce)
            for index in range(config.layers)
        ]
        self._lm_head = operators.logit_product(weights["lm_head.weight"])
        if config.markov_rank:
            self.markov_w1 = weights["markov_head.markov_w1.weight"]
            self._markov_w2 = operators.logit_product(weights["markov_head.markov_w2.weight"])
        self._selector = [weights[f"candidate_selector.{name}"] for name in _SELECTOR_TENSOR_NAMES if config.selector]
        self._confidence_weight = weights.get("confidence_head.proj.weight")
        self._confidence_bias = weights.get("confidence_head.proj.bias")
        mixer = MARKOV_MIXERS.get(config.markov_head)
        self._markov_gate = [weights[f"{mixer}.{part}"] for part in ("weight", "bias") if mixer]
        length = (max_positions or config.max_context) + config.block_rows
        self._rope = RopeTable(
            config.head_dim, config.rope_theta, length, self.embed.device, self.embed.dtype, config.rope_scaling
        )

    def context_rows(self, taps: Tensor) -> Tensor:
        """Project the concatenated taps [..., taps * d] to the context's hidden states H [..., d]."""
        return self._hidden_norm(self._fc(taps))

    def context_kv(self, layer: int, context: Tensor, positions: Tensor) -> tuple[Tensor, Tensor]:
        """Return one layer's keys and values [..., kv_heads, head_dim] for `context` [..., d] at these positions."""
        return self._layers[layer].self_attention.kv(context, self._rope.at(positions))

    def store_context(self, taps: Tensor, attention: PagedAttention) -> None:
        """Write each layer's keys and values for the taps [tokens, taps * d] of the attention's tokens to its pages."""
        context = self.context_rows(taps)
        angles = self._rope.at(attention.tokens.positions)
        for layer in self._layers:
            assert isinstance(layer.self_attention, JoinedHeads)
            layer.self_attention.store(context, angles, attention)

    def backbone(self, ids: Tensor, positions: Tensor, attention: BlockAttention | PagedAttention) -> Tensor:
        """Run all layers on a block's token ids and positions [...], and return the normed hidden states [..., d]."""
        c = self.config
        x = self.embed[ids]
        angles = self._rope.at(positions)
        if c.embedding_scale != 1:
            x = x * c.embedding_scale
        for layer in self._layers:
            x = layer(x, angles, attention)
        return self._norm(x)

    def new_memory(self, slots: int, length: int) -> ContextMemory:
        return ContextMemory(self.config, slots, length, self.embed)

    def clear(self, memory: ContextMemory, slot: int) -> None:
        memory.clear(slot)

    def write_context(self, memory: ContextMemory, taps: Tensor, slots: Tensor, positions: Tensor) -> None:
        context = self.context_rows(taps)
        angles = self._rope.at(positions)
        for index, cache_indices in enumerate(memory.places(slots, positions)):
            k, v = self._layers[index].self_attention.kv(context, angles)
            memory.keys[index][slots, :, cache_indices] = k
            memory.values[index][slots, :, cache_indices] = v

    def blocks(self, memory: ContextMemory, slots: Tensor, ends: Tensor, anchors: Tensor, span: int) -> Tensor:
        c = self.config
        ids = F.pad(anchors[:, None], (0, c.block_rows - 1), value=c.mask_token_id)
        positions = ends[:, None] + torch.arange(c.block_rows, device=self.device)
        return self.backbone(ids, positions, SlotAttention(memory, slots, ends, span))[:, c.first_row :]

    def condition_on_previous(
        self, base: Tensor, hidden: Tensor, previous: Tensor, state: Tensor | None
    ) -> tuple[Tensor, Tensor | None]:
        if self.config.selector:
            return self._rescore_top_k(base, hidden, previous, self.config.selector.candidates), None
        if not self.config.markov_rank:
            return base, None
        rows, state = self._markov_features(hidden, previous, state)
        return self._markov_w2(rows, base), state

    def _rescore_top_k(self, base: Tensor, hidden: Tensor, previous: Tensor, top_k: int) -> Tensor:
        """Apply DFlash 2's selector to the `top_k` largest logits. All others become -inf."""
        projection, predecessors, successors = self._selector
        top_logits, candidates = base.topk(top_k, sorted=False)
        query = predecessors[previous] * F.linear(hidden, projection)
        scores = top_logits + (successors[candidates] @ query[..., None]).squeeze(-1)
        return torch.full_like(base, -torch.inf).scatter_(-1, candidates, scores)

    def state_after(self, hidden: Tensor, previous: Tensor, state: Tensor | None) -> Tensor | None:
        return self._markov_features(hidden, previous, state)[1] if self.config.markov_head == "rnn" else None

    def _markov_features(self, hidden: Tensor, previous: Tensor, state: Tensor | None) -> tuple[Tensor, Tensor | None]:
        """Return the Markov head's input to W2 for the previous tokens, and its next state if it is recurrent."""
        previous_embeddings = self.markov_w1[previous]
        if self.config.markov_head == "vanilla":
            return previous_embeddings, None
        if self.config.markov_head == "gated":
            gate = F.linear(torch.cat([hidden, previous_embeddings], dim=-1), *self._markov_gate)
            return previous_embeddings * gate.sigmoid(), None
        state = torch.zeros_like(previous_embeddings) if state is None else state
        rnn_inputs = torch.cat([state, previous_embeddings, hidden], dim=-1)
        gate, candidate, output = F.linear(rnn_inputs, *self._markov_gate).chunk(3, dim=-1)
        return output.tanh(), torch.lerp(candidate.tanh(), state, gate.sigmoid())

    def base_logits(self, hidden: Tensor) -> Tensor:
        """Return the logits U [..., draft vocabulary], before the Markov bias and the temperature."""
        c = self.config
        logits = self._lm_head(hidden)
        if c.logit_cap:
            return (logits * (c.logit_multiplier / c.logit_cap)).tanh() * c.logit_cap
        return logits if c.logit_multiplier == 1 else logits * c.logit_multiplier

    def markov_bias(self, previous: Tensor) -> Tensor:
        """Return the bigram bias [..., draft vocabulary] after the tokens `previous` [...], which are target ids."""
        return self._markov_w2(self.markov_w1[previous])

    def confidence_logits(self, hidden: Tensor, previous: Tensor) -> Tensor | None:
        """Return the log-odds [...] that each draft is accepted, or None without a confidence head."""
        if self._confidence_weight is None:
            return None
        features = hidden
        if self.config.confidence_with_markov:
            features = torch.cat([hidden, self.markov_w1[previous]], dim=-1)
        return F.linear(features, self._confidence_weight, self._confidence_bias).squeeze(-1)


def _strip_prefix(prefix: str, weights: Mapping[str, Tensor]) -> dict[str, Tensor]:
    return {name.removeprefix(prefix): weights[name] for name in weights if name.startswith(prefix)}


class DrafterCheckpoint:
    """A drafter's checkpoint, loaded as torch tensors."""

    def __init__(self, directory: Path) -> None:
        stored = StoredDrafter(directory)
        self.directory = directory
        self.config = stored.config
        self.tensors = {name: as_tensor(tensor) for name, tensor in stored.tensors().items()}
        self.draft_ids = torch.from_numpy(stored.draft_ids)

    def network(
        self,
        embedding: Tensor,
        *,
        device: str = "cpu",
        dtype: torch.dtype = torch.float32,
        max_positions: int | None = None,
    ) -> DrafterNetwork:
        """Build the network for serving; `embedding` is the target's, used unless the checkpoint brings its own."""
        weights = {EMBED: embedding} | self.tensors
        device_weights = {name: t.to(device=device, dtype=dtype) for name, t in weights.items()}
        return DrafterNetwork(self.config, device_weights, max_positions=max_positions)
