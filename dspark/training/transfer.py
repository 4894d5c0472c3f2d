"""Transfers a trained drafter to another target with the same tokenizer, such as the next size of a family.

Most of what a drafter learns is the language, and that carries over. It keeps its width, its layers, and the old
target's embedding and head. Only its input projection `fc` is new, which maps the target's taps to the drafter's
*context rows*. The old target reads the new target's conversations, and least squares finds the `fc` that turns the new
taps into the old context rows. Training continues from there.
"""

from collections.abc import Iterable, Iterator, Sequence
from copy import replace

import torch
from torch import Tensor
from torch.nn import functional as F

from dspark.drafters.blocks.drafter_config import DrafterConfig
from dspark.drafters.blocks.on_torch.drafter import DrafterCheckpoint
from dspark.errors import UserError
from dspark.models.config import DecoderConfig
from dspark.models.files.target_source import TargetSource
from dspark.models.segments import Segment
from dspark.targets.loading import PACKED, load_for_serving
from dspark.training.shards import ShardSequence

ROWS_PER_FEATURE = 12
"""The number of tokens that the fit reads for each input feature of `fc`."""
RIDGE = 0.01
"""The ridge penalty, as a share of the median energy of a feature."""


def check_tokenizers(old: TargetSource, new: TargetSource) -> None:
    """Raise UserError unless token ids mean the same to both targets."""
    old_tokenizer = old.tokenizer()
    new_tokenizer = new.tokenizer()
    ids = list(range(min(old_tokenizer.vocab_size, new_tokenizer.vocab_size)))
    has_same_size = old.config.vocab_size == new.config.vocab_size
    if not has_same_size or old_tokenizer.decode_bytes(ids) != new_tokenizer.decode_bytes(ids):
        raise UserError(f"--initial-target {old.name} has another tokenizer than {new.name}: train without --initial")


def moved_config(config: DrafterConfig, target: DecoderConfig, taps: tuple[int, ...]) -> DrafterConfig:
    """Return the drafter's config for reading the layers `taps` of a new target."""
    width = None if target.hidden_size == config.hidden_size else target.hidden_size
    return replace(config, target_hidden_size=width, target_layer_ids=taps, num_target_layers=target.layers)


def fitted_fc(
    initial: DrafterCheckpoint, old: TargetSource, conversations: Sequence[ShardSequence], device: str = "cpu"
) -> Tensor:
    """Fit a new `fc` for the drafter `initial`, whose target was `old`, to the new target's taps in `conversations`.

    The result has the magnitude of the old `fc`, so that learning rates mean the same.
    """
    old_fc = initial.tensors["fc.weight"].float()
    fc = _least_squares(
        _collect_examples(initial, old, conversations, device), conversations[0].taps().shape[1], len(old_fc), device
    )
    return (fc * (old_fc.std() / fc.std())).contiguous()


def _collect_examples(
    initial: DrafterCheckpoint, old: TargetSource, conversations: Sequence[ShardSequence], device: str
) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield new taps and old context rows, as unit vectors: a norm follows `fc`, and a text's first taps are huge."""
    max_positions = max(conversation.positions for conversation in conversations)
    target, _ = load_for_serving(
        old, device=device, dtype=PACKED if device == "cpu" else "bf16", max_positions=max_positions
    )
    cache = target.new_cache(1, max_positions)
    fc = initial.tensors["fc.weight"].to(device).float()
    for conversation in conversations:
        segment = Segment(0, 0, conversation.tokens[:-1].tolist())
        forward_result = target.forward(cache, [segment], tap_layers=initial.config.target_layer_ids, logit_rows=[0])
        old_taps = torch.as_tensor(forward_result.taps).view(torch.bfloat16).to(device)
        taps = old_taps[conversation.tapped_positions()].float()
        yield F.normalize(conversation.taps(device)), F.normalize(F.linear(taps, fc))


def _least_squares(pairs: Iterable[tuple[Tensor, Tensor]], input_width: int, output_width: int, device: str) -> Tensor:
    gram = torch.zeros(input_width, input_width, device=device)
    cross = torch.zeros(input_width, output_width, device=device)
    row_count = 0
    for x, y in pairs:
        gram.addmm_(x.T, x)
        cross.addmm_(x.T, y)
        row_count += len(x)
        if row_count >= ROWS_PER_FEATURE * input_width:
            break
    gram, cross = gram.cpu(), cross.cpu()  # most GPUs are slow in fp64
    gram.diagonal().add_(RIDGE * gram.diagonal().median())
    solution: Tensor = torch.linalg.solve(gram.double(), cross.double())
    return solution.T.float()
