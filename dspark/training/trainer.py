"""Trains a DSpark drafter on stored target outputs, with teacher forcing and AdamW, and saves and resumes the run.

The *corpus* holds the target's answers and its taps. A training example is a *block*: the drafts, or *rows*, that
follow one *anchor* token. The gradients of the matrices are preconditioned by the statistics of their inputs (see
`whitening`).

The LM head and the embedding are frozen. `first_weights` says what a new drafter starts from.
The learning rate is constant until the last fifth of the steps, so a run can be made longer. What is evaluated and
exported is a running average of the weights, which is free of most of the noise that this rate leaves in them.
The state is saved every minute or `save_every` steps, so an interrupted run resumes exactly.
On a GPU, the matmuls with weights run in bf16. The weights themselves, the optimiser and all else stay in fp32.
"""

import json
import time
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import torch
from safetensors import safe_open
from safetensors.torch import load_file, save_file
from torch import Tensor
from torch.nn import functional as F

from dspark.drafters.blocks.drafter_config import DrafterConfig
from dspark.drafters.blocks.on_torch.drafter import DrafterNetwork
from dspark.errors import UserError
from dspark.models.shapes import EMBED, HEAD
from dspark.training import shortlist, whitening
from dspark.training.block_attention import PackedBlockAttention
from dspark.training.corpus import SAVE_EVERY_S
from dspark.training.dataset import Corpus, TrainingBatch, make_batch
from dspark.training.evaluation import evaluate
from dspark.training.losses import TeacherLabels, block_losses
from dspark.training.shards import ShardSequence
from dspark.training.whole_files import replacing

STATE_FILE = "state.safetensors"
STEP_SEQUENCES = 8
STEP_ANCHORS = 40
STEP_BLOCKS = STEP_SEQUENCES * STEP_ANCHORS
FROZEN = (EMBED, HEAD)
BETAS = (0.9, 0.95)
MAX_WARMUP_STEPS = 100
"""The maximum number of steps of the learning rate's warm-up."""
MAX_AVERAGING_STEPS = 300
"""The maximum horizon of the weights' running average, in steps."""
WHITEN_EVERY = 1000
"""The number of steps between measurements of the matrices' inputs, on `WHITEN_BATCHES` batches of `WHITEN_ROWS`."""
WHITEN_BATCHES = 8
WHITEN_ROWS = 512
MAX_SAVING_TIME_SHARE = 0.1
"""The maximum share of a GPU run's time that saving may take. A hundred steps there are faster than one save."""


@dataclass(frozen=True, slots=True)
class TrainSettings:
    """The run's settings. A step trains `sequences * anchors` blocks. `warmup` and `decay` are shares of `steps`."""

    steps: int
    sequences: int = STEP_SEQUENCES
    anchors: int = STEP_ANCHORS
    learning_rate: float = 1e-3
    warmup: float = 0.04
    decay: float = 0.2
    clip: float = 1.0
    seed: int = 1
    evaluate_every: int = 200
    save_every: int = 100

    def rate(self, step: int) -> float:
        """Return the learning rate of a step: a linear warm-up, a constant part, and a linear decay."""
        warmup_steps = min(MAX_WARMUP_STEPS, max(1, round(self.warmup * self.steps)))
        return self.learning_rate * min(
            1, (step + 1) / warmup_steps, (self.steps - step) / max(1, self.decay * self.steps)
        )

    def kl(self, step: int) -> float:
        """Return the weight of the KL loss, which fades out near the end.

        KL teaches faster than the acceptance loss, but its best drafts are accepted less often.
        """
        return min(1, max(0, (self.steps - step) / (self.decay / 2 * self.steps) - 1))

    def rows(self, step: int, block: int) -> int:
        """Return how many of a block's rows this step trains. Late rows cost as much as early rows, but matter less.

        Rows attend to each other, so every fourth step has them all: the drafter must be fit to serve at any time.
        """
        trains_whole_block = step % 4 == 3 or step >= (1 - self.decay / 2) * self.steps
        return block if trains_whole_block else min(block, max(3, (block + 1) // 2))


@dataclass
class TrainState:
    """A run's progress: the finished steps, the time spent in them, and the log of evaluations."""

    step: int = 0
    seconds: float = 0.0
    cpu_seconds: float = 0.0
    log: list[dict[str, Any]] = field(default_factory=list)


def _make_linear(weight: Tensor) -> Callable[[Tensor], Tensor]:
    if weight.device.type == "cpu":
        return lambda x: F.linear(x, weight)
    # Autocast is avoided, because the other operations that it casts differ between devices and releases of torch.
    return lambda x: F.linear(x.bfloat16(), weight.bfloat16()).float()


class Trainer:
    """One training run in `directory`, resumed if that holds a state.

    Between calls of `run`, `corpus` may be replaced by the same corpus after it has grown.
    """

    def __init__(
        self,
        config: DrafterConfig,
        weights: dict[str, Tensor],
        draft_ids: Tensor,
        corpus: Corpus,
        settings: TrainSettings,
        directory: Path,
        device: str = "cpu",
    ) -> None:
        self.device = torch.device(device)
        self.config = config
        self.settings = settings
        self.directory = directory
        self.corpus = corpus
        self.draft_ids = draft_ids
        self.state = TrainState()
        self.weights = {
            name: tensor.to(device, torch.float32).requires_grad_(name not in FROZEN)
            for name, tensor in weights.items()
        }
        self.average = {
            name: tensor if name in FROZEN else tensor.detach().clone() for name, tensor in self.weights.items()
        }
        self._trainable_weights = {name: tensor for name, tensor in self.weights.items() if name not in FROZEN}
        to_draft = torch.full((config.vocab_size,), -1).index_put_((draft_ids,), torch.arange(len(draft_ids)))
        self._target_to_draft_id = to_draft.to(device)
        self._matrices = {
            name: tensor
            for name, tensor in self._trainable_weights.items()
            if name == "fc.weight" or name.endswith("_proj.weight")
        }
        self._whitenings: dict[str, whitening.Whitening] = {}
        self._generator = torch.Generator().manual_seed(settings.seed)
        self._queue: list[int] = []
        self._pass_counts = torch.zeros(0, dtype=torch.int64)
        # The second group keeps a learning rate of 0. Adam only tracks its moments, and `_update` moves its matrices.
        groups = [
            [tensor for name, tensor in self._trainable_weights.items() if name not in self._matrices],
            list(self._matrices.values()),
        ]
        self._optimiser = torch.optim.AdamW(
            [{"params": group} for group in groups], lr=0.0, weight_decay=0.0, betas=BETAS, fused=True
        )
        self.network, self._averaged_network = (
            DrafterNetwork(config, network_weights, linear=_make_linear, max_positions=4096)
            for network_weights in (self.weights, self.average)
        )
        self._resume()

    def run(self, report: Callable[[dict[str, Any]], None], until: int | None = None) -> None:
        """Train to the step `until`, or to the last step. `report` gets each step's log entry."""
        until = self.settings.steps if until is None else until
        saved_at = time.monotonic()
        saving_s = 0.0
        on_cpu = self.device.type == "cpu"
        while self.state.step < until:
            started = time.perf_counter()
            cpu_started = time.process_time()
            entry = self._step()
            self.state.seconds += time.perf_counter() - started
            self.state.cpu_seconds += time.process_time() - cpu_started
            if self.state.step % self.settings.evaluate_every == 0 or self.state.step == until:
                entry = self.log_figures(entry)
            now = time.monotonic()
            overdue = now - saved_at > max(SAVE_EVERY_S, 0 if on_cpu else saving_s / MAX_SAVING_TIME_SHARE)
            if overdue or (on_cpu and self.state.step % self.settings.save_every == 0) or self.state.step == until:
                self.save()
                saved_at = time.monotonic()
                saving_s = saved_at - now
            report(entry)

    def log_figures(self, entry: dict[str, Any]) -> dict[str, Any]:
        """Add a point to the curve: the held-out figures, and what has been spent on them."""
        cost = {
            "step": self.state.step,
            "answer_tokens": self.corpus.progress.answer_tokens,
            "held_out": len(self.corpus.held_out),
            "core_hours": round((self.corpus.progress.cpu_seconds + self.state.cpu_seconds) / 3600, 6),
        }
        self.state.log.append(entry | cost | self.evaluate())
        return self.state.log[-1]

    def _next_sequences(self) -> list[ShardSequence]:
        training = self.corpus.training
        self._queue = [i for i in self._queue if i < len(training)]  # a newly held-out prompt removes its other answers
        while len(self._queue) < self.settings.sequences:
            self._queue += self._next_pass()
        batch_indices = self._queue[: self.settings.sequences]
        self._queue = self._queue[self.settings.sequences :]
        return [training[i] for i in batch_indices]

    def _next_pass(self) -> list[int]:
        """Return the indices of the sequences with the fewest passes, and of half as many others, shuffled.

        Uniform sampling would have a growing corpus's first sequences learnt by heart, and its newest hardly seen.
        """
        self._pass_counts = F.pad(self._pass_counts, (0, len(self.corpus.training) - len(self._pass_counts)))
        due_mask = self._pass_counts == self._pass_counts.min()
        self._pass_counts += due_mask
        due = due_mask.nonzero()[:, 0]
        others = (~due_mask).nonzero()[:, 0]
        replayed = others[torch.randperm(len(others), generator=self._generator)[: len(due) // 2]]
        pass_indices = torch.cat([due, replayed])
        return pass_indices[torch.randperm(len(pass_indices), generator=self._generator)].tolist()

    def _step(self) -> dict[str, Any]:
        rate = self.settings.rate(self.state.step)
        rows = self.settings.rows(self.state.step, self.config.block_size)
        self._optimiser.zero_grad(set_to_none=True)  # free the gradients before the activations are allocated
        if not self._whitenings or self.state.step % WHITEN_EVERY == 0:
            self._measure_inputs()
        batch = make_batch(self._next_sequences(), self.settings.anchors, rows, self._generator, self.device)
        logits, confidence, teacher_labels = self._draft_with_shortlist(batch)
        losses = block_losses(logits, confidence, teacher_labels, self.settings.kl(self.state.step))
        losses.loss.backward()  # type: ignore[no-untyped-call]
        gradient_norm = torch.nn.utils.clip_grad_norm_(self._trainable_weights.values(), self.settings.clip)
        self.state.step += 1
        self._update(rate)
        averaging_rate = 1 / min(MAX_AVERAGING_STEPS, 1 + self.state.step / 10)
        for name, weight in self._trainable_weights.items():
            self.average[name].lerp_(weight.detach(), averaging_rate)
        return {
            "step": self.state.step,
            "loss": float(losses.loss.detach()),
            "train_accept_1": float(losses.acceptance[teacher_labels.valid[:, 0], 0].mean()),
            "learning_rate": rate,
            "gradient_norm": float(gradient_norm),
        }

    @torch.no_grad()
    def _update(self, rate: float) -> None:
        for name, weight in self._matrices.items():
            assert weight.grad is not None
            self._whitenings[name].whiten(weight.grad)
        self._optimiser.param_groups[0]["lr"] = rate
        self._optimiser.step()
        mean_correction, variance_correction = (1 - beta**self.state.step for beta in BETAS)
        for name, weight in self._matrices.items():
            moments = self._optimiser.state[weight]
            step = moments["exp_avg_sq"].sqrt().add_(1e-15).reciprocal_().mul_(moments["exp_avg"])
            self._whitenings[name].move(weight, step, rate * variance_correction**0.5 / mean_correction)

    @torch.no_grad()
    def _measure_inputs(self) -> None:
        inputs_by_weight_id: dict[int, list[Tensor]] = {id(weight): [] for weight in self._matrices.values()}
        generator = torch.Generator().manual_seed(self.state.step)
        training = self.corpus.training

        def make_recording_linear(weight: Tensor) -> Callable[[Tensor], Tensor]:
            def product(x: Tensor) -> Tensor:
                rows = x.flatten(0, -2)
                inputs_by_weight_id[id(weight)].append(rows[:: -(-len(rows) // WHITEN_ROWS)].to("cpu", copy=True))
                return _make_linear(weight)(x)

            return product

        network = DrafterNetwork(self.config, self.weights, linear=make_recording_linear, max_positions=4096)
        rows = self.settings.rows(0, self.config.block_size)
        batches = torch.randint(len(training), (WHITEN_BATCHES, self.settings.sequences), generator=generator)
        for batch_indices in batches:
            sequences = [training[i] for i in batch_indices.tolist()]
            self._run_backbone(network, make_batch(sequences, self.settings.anchors, rows, generator, self.device))
        self._whitenings = {
            name: whitening.measured(matrix, torch.cat(inputs_by_weight_id.pop(id(matrix))))
            for name, matrix in self._matrices.items()
        }

    def drafted(self, network: DrafterNetwork, batch: TrainingBatch) -> tuple[Tensor, Tensor | None, TeacherLabels]:
        """Return the logits [blocks, rows, draft vocabulary], the confidence logits [blocks, rows], and the labels."""
        hidden, previous_tokens, teacher_labels = self._run_backbone(network, batch)
        logits = network.base_logits(hidden) + network.markov_bias(previous_tokens)
        return logits, network.confidence_logits(hidden, previous_tokens), teacher_labels

    def _draft_with_shortlist(self, batch: TrainingBatch) -> tuple[Tensor, Tensor | None, TeacherLabels]:
        """Return the same as `drafted`, but only for a sample of the vocabulary, which is cheaper (see `shortlist`)."""
        network = self.network
        draft_vocab_size = len(self.draft_ids)
        if draft_vocab_size <= shortlist.SIZE:
            return self.drafted(network, batch)
        hidden, previous_tokens, teacher_labels = self._run_backbone(network, batch)
        ids, offsets, teacher_labels = shortlist.shortlist(
            teacher_labels, draft_vocab_size, self._generator, shortlist.SIZE
        )
        bias = _make_linear(self.weights["markov_head.markov_w2.weight"][ids])(network.markov_w1[previous_tokens])
        logits = _make_linear(self.weights[HEAD][ids])(hidden) + bias + offsets
        return logits, network.confidence_logits(hidden, previous_tokens), teacher_labels

    def _run_backbone(self, network: DrafterNetwork, batch: TrainingBatch) -> tuple[Tensor, Tensor, TeacherLabels]:
        """Return the hidden states [blocks, rows, hidden size], the token before each draft, and the labels."""
        config = self.config
        device = self.device
        # No block sees the padding, or what lies after a sequence's last anchor.
        visible_context = (
            (torch.arange(batch.taps.shape[1]) < batch.anchors.amax(dim=1, keepdim=True)).nonzero().to(device)
        )
        batch = batch.to(device)
        sequence, position = visible_context.unbind(dim=1)
        context = network.context_rows(batch.taps[sequence, position])
        empty = context.new_zeros(len(batch.taps), int(position.max()) + 1, config.kv_heads, config.head_dim)
        kv = [
            (empty.index_put((sequence, position), k), empty.index_put((sequence, position), v))
            for k, v in (network.context_kv(i, context, position) for i in range(config.layers))
        ]
        positions = batch.anchors[:, :, None] + torch.arange(config.first_row + batch.valid.shape[-1], device=device)
        ids = torch.full_like(positions, config.mask_token_id)
        ids[:, :, 0] = batch.block_tokens[:, :, 0]
        attention = PackedBlockAttention(kv, batch.anchors, config.windows, config.causal)
        hidden = network.backbone(ids, positions, attention)[:, :, config.first_row :].flatten(0, 1)
        tokens = batch.block_tokens.flatten(0, 1)
        teacher_labels = TeacherLabels(
            ids=self._target_to_draft_id[batch.teacher_ids.flatten(0, 1)],
            probabilities=batch.teacher_probabilities.flatten(0, 1),
            labels=self._target_to_draft_id[tokens[:, 1:]],
            valid=batch.valid.flatten(0, 1),
            greedy=batch.greedy.repeat_interleave(batch.valid.shape[1]),
        )
        return hidden, tokens[:, :-1], teacher_labels

    def evaluate(self) -> dict[str, Any]:
        """Return the averaged weights' acceptance on the held-out answers (see `evaluation.py`)."""
        return evaluate(self.corpus.held_out, self.config.block_size, self.drafted_by_average, self.device)

    def drafted_by_average(self, batch: TrainingBatch) -> tuple[Tensor, Tensor | None, TeacherLabels]:
        """Run `drafted` with the averaged weights, which are the exported weights."""
        return self.drafted(self._averaged_network, batch)

    def save(self) -> None:
        """Save the weights, the optimiser and the log in one file, atomically: a kill leaves the previous file."""
        tensors: dict[str, Tensor] = {}
        for i, (name, weight) in enumerate(self._trainable_weights.items()):
            tensors |= {name: weight.detach(), f"average.{name}": self.average[name]}
            tensors |= {f"optimiser.{i}.{k}": v for k, v in self._optimiser.state.get(weight, {}).items()}
        for name, measures in self._whitenings.items():
            tensors |= {f"whitening.{name}.{k}": v for k, v in measures._asdict().items()}
        tensors["generator"] = self._generator.get_state()
        tensors["order"] = torch.tensor(self._queue, dtype=torch.int64)
        tensors["passes"] = self._pass_counts
        tensors["draft_ids"] = self.draft_ids
        metadata = {"settings": json.dumps(asdict(self.settings)), "state": json.dumps(asdict(self.state))}
        self.directory.mkdir(parents=True, exist_ok=True)
        with replacing(self.directory / STATE_FILE) as temporary_file:
            save_file({name: tensor.cpu() for name, tensor in tensors.items()}, str(temporary_file), metadata=metadata)

    def _resume(self) -> None:
        file = self.directory / STATE_FILE
        if not file.is_file():
            return
        self.state = TrainState(**read_state(self.directory))
        tensors = load_file(str(file))
        self._check_resumable(tensors)
        self._generator.set_state(tensors["generator"])
        self._queue = tensors["order"].tolist()
        self._pass_counts = tensors.get("passes", self._pass_counts).clone()
        for i, (name, weight) in enumerate(self._trainable_weights.items()):
            weight.data.copy_(tensors[name])
            self.average[name].copy_(tensors.get(f"average.{name}", tensors[name]))
            if self.state.step:
                slots = {k: tensors[f"optimiser.{i}.{k}"] for k in ("step", "exp_avg", "exp_avg_sq")}
                self._optimiser.state[weight] = {k: v.to(weight.device, copy=True) for k, v in slots.items()}
            if f"whitening.{name}.sizes" in tensors:  # a run of version 0.2.0 has none, and measures at its next step
                parts = (tensors[f"whitening.{name}.{k}"] for k in whitening.Whitening._fields)
                self._whitenings[name] = whitening.Whitening(*(part.to(self.device, copy=True) for part in parts))

    def _check_resumable(self, tensors: Mapping[str, Tensor]) -> None:
        """Raise UserError if the saved state has other shapes or another draft vocabulary.

        Rows of the Markov head mean draft ids: under another vocabulary they would be silently wrong.
        """
        changed = [
            name
            for name, weight in self.weights.items()
            if name not in FROZEN and (name not in tensors or tensors[name].shape != weight.shape)
        ]
        if not torch.equal(tensors.get("draft_ids", self.draft_ids), self.draft_ids):
            changed.append("draft_ids")
        if changed:
            raise UserError(
                f"{self.directory} holds a training of another shape or vocabulary ({changed[0]} differs): "
                "give the options and the corpus that it began with, or another directory"
            )


def read_state(directory: Path) -> dict[str, Any]:
    """Return the fields of `TrainState` as saved in a training directory."""
    with safe_open(str(directory / STATE_FILE), framework="pt") as opened:
        state: dict[str, Any] = json.loads(opened.metadata()["state"])
    return state


def stored_draft_ids(directory: Path) -> Tensor | None:
    """Return the draft vocabulary of the training in `directory`, if there is one."""
    if not (directory / STATE_FILE).is_file():
        return None
    with safe_open(str(directory / STATE_FILE), framework="pt") as opened:
        names = opened.keys()
        return opened.get_tensor("draft_ids").clone() if "draft_ids" in names else None
