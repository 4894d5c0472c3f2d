"""A worker's draft model on a GPU, which drives the model's proposer without waiting for the host between drafts.

The host cannot see when the drafts become unlikely, so all passes of a round run, and it drops unlikely drafts
afterwards.

`dspark.drafters.kind.DeviceDrafter` describes the methods. A *chain* is one request's drafts, and starts at its anchor.
A *line* is one sequence in the KV cache, and so a slot for the proposer.
"""

from collections.abc import Sequence

import torch
from torch import Tensor

from dspark.drafters import gpu_operators
from dspark.drafters.kind import DraftChain, GpuStepShape, LoadSettings
from dspark.drafters.proposer import Draw, Text
from dspark.drafters.small_model import drafter as rules
from dspark.drafters.small_model.contexts import ModelContexts
from dspark.drafters.small_model.proposer import ModelProposer
from dspark.models.engines.on_cuda.paged_cache import PagedKVCache
from dspark.models.engines.on_cuda.paged_decoder import PagedDecoder
from dspark.models.engines.on_cuda.target import PagedTarget
from dspark.models.engines.on_torch.kept_formats import choose_format
from dspark.models.engines.on_torch.loading import DTYPES, load_target
from dspark.models.files.target_source import TargetSource


def load_decoder(source: TargetSource, loading: LoadSettings, positions: int) -> PagedDecoder | None:
    """Load a draft model on the kernels, or return None if they cannot compute it on this GPU."""
    dtype = DTYPES[loading.dtype]
    formats = {choose_format(name, stored, keeps_all=True) for name, stored in source.stored_with_fp8()}
    operators = gpu_operators.choose_operators(loading.device, dtype, source.config, formats)
    if not operators.can_capture:
        return None
    if loading.threads is not None:
        torch.set_num_threads(loading.threads)
    network = load_target(source, device=loading.device, dtype=dtype, max_positions=positions, operators=operators)
    return PagedDecoder(network, operators, is_drafter=True)


class DeviceModelDrafter(rules.ModelDrafter):
    """A `DeviceDrafter` that drafts up to `max_depth` tokens a round, from the first `draft_vocab_size` token ids.

    Each of its `slots` holds `capacity` positions.
    """

    works_ahead = False
    eager_reason = None
    prefill_chunk_tokens = rules.GPU_PREFILL_CHUNK_TOKENS
    tap_width = 0
    step_depths: Sequence[int] = (2, 1)
    """A graph for each depth would make the start slow, and one pass in each graph would double the launches."""

    def __init__(
        self, decoder: PagedDecoder, draft_vocab_size: int, slots: int, capacity: int, stop_below: float, max_depth: int
    ) -> None:
        model = PagedTarget(decoder)
        contexts = ModelContexts(model, slots, capacity)
        vocab_size, is_constant = model.description.vocab_size, model.description.has_constant_pass_time
        super().__init__(contexts, vocab_size, draft_vocab_size, stop_below, has_constant_pass_time=is_constant)
        self.device = decoder.network.device
        self.slot_count = slots
        self.max_depth = max_depth
        self.uses_kernels = decoder.operators.uses_kernels
        self._cache: PagedKVCache = contexts.cache
        self._proposer = ModelProposer(decoder, draft_vocab_size)
        self._proposer.attach(self._cache, max_pass_tokens=1)  # `ModelContexts` prefills, and not the proposer
        self._calibrations = torch.tensor([rules.SAMPLED_CALIBRATION, rules.GREEDY_CALIBRATION], device=self.device)

    def ready(self, chains: Sequence[DraftChain]) -> list[bool]:
        """Start a round, and return which requests can get drafts. The proposer needs a token before the anchor."""
        self.begin(chains)
        return [self._fits(chain) and bool(self._contexts.text(chain.slot)) for chain in chains]

    def stage(self, chains: Sequence[DraftChain], batch: int) -> None:
        texts = []
        for chain, line in zip(chains, self._contexts.rewind([chain.slot for chain in chains]), strict=True):
            text = self._contexts.text(chain.slot)
            # Another line may have a different token before the anchor, in a page that the two share.
            self._cache.reserve(line, len(text) - 1, len(text))
            self._proposer.keep(line, len(text) - 1)
            texts.append(Text(line, [text[-1], chain.tokens[0]], len(text)))
        self._proposer.stage(texts, batch, max(chain.depth for chain in chains))

    def propose(self, shape: GpuStepShape, drawn_count: Tensor, draw: Draw) -> None:
        self._proposer.propose(shape.batch, shape.depth, draw, drawn_count)

    def estimate_confidences(
        self, indices: slice, logits: Tensor, forced_tokens: Tensor, are_nearly_greedy: Tensor
    ) -> Tensor:
        """Do what `rules.estimate_confidence_logit` does, for a whole batch."""
        odds_against_top = (logits - logits.amax(-1, keepdim=True)).exp_().sum(-1) - 1
        log_odds = -odds_against_top.clamp(min=1e-9).log().clamp(-rules.MAX_LOG_ODDS, rules.MAX_LOG_ODDS)
        offset, slope = self._calibrations[are_nearly_greedy.long()].unbind(1)
        return offset + slope * log_odds

    def record_drafts(self, chain: DraftChain, drafts: Sequence[int]) -> int:
        count = min(chain.depth, self._contexts.capacity - len(self._contexts.text(chain.slot)))
        self._contexts.record_computed(chain.slot, self._embeddable([*chain.tokens, *drafts][:count]))
        return count
