"""Asks the memory planner whether a model fits beside the loaded models, before any weight is read.

This runs in the new model's process under a multi-model server, which evicts other models until the answer is yes. A
model fits only if its plan is no *compromise*, such as a short context or layers off the GPU. A `ModelPair` is a model
with its drafter.
"""

from copy import replace
from dataclasses import dataclass
from typing import NamedTuple

from dspark.app.serving import process_setup
from dspark.app.serving.placement import RankPlacement
from dspark.errors import UserError
from dspark.process.memory import host_memory
from dspark.startup import admission, encoder_choice, in_round, memory, speculative, steps
from dspark.startup.described_target import DescribedTarget
from dspark.startup.drafter_choice import CompanionTerms
from dspark.startup.layout import PREFERRED_CONTEXT_TOKENS
from dspark.startup.memory_use import GIB, MemoryAmount
from dspark.startup.pair import ModelPair
from dspark.startup.plan import ContextLimit, MemoryPlan
from dspark.startup.request import AUTO
from dspark.startup.settings import ModelOptions
from dspark.startup.worker_origin import WorkerOrigin


class MemoryFit(NamedTuple):
    """The planner's verdict on the memory that is free now."""

    is_sufficient: bool
    peak_ram_bytes: int
    """The RAM that the model will take once all its caches are full."""
    uses_vram: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class TrialPlanner:
    """Makes the memory plan that `model_setup.resolve` will make, but prints nothing. The fields are its arguments.

    `workers` is the number of local workers, and `names_workers` says whether the user has named remote workers.
    """

    options: ModelOptions
    speculative: str
    place: RankPlacement
    workers: int
    names_workers: bool
    draft_shortlist: int | None
    draft_block_size: int | None = None
    worker_only_option: str | None = None

    def plan(self, pair: ModelPair) -> MemoryFit:
        """Plan with the memory that is free now. Raises UserError for what no eviction could remedy."""
        device_count = self.place.device_count(self.options.device)
        footprint = pair.engine.footprint()
        uses_vram = footprint.on_gpu or bool(pair.engine.gpus)
        installed_memory = memory.memory_for([footprint], self.options.device, device_count, total=True)
        try:
            admission.admit(pair.target, installed_memory)
        except UserError:  # replace its message, which speaks of a download
            size = f"{footprint.weight_bytes / 1e9:,.1f} GB"
            raise UserError(f"its weights of {size} exceed this machine's memory: take a smaller file") from None

        try:
            fitted_pair, plan = self._fit(pair, free=None)
        except UserError:
            _, plan = self._fit(pair, free=installed_memory)  # this raises again unless memory was the cause
            return MemoryFit(False, _peak_ram_bytes(plan), uses_vram)
        loses_images = type(fitted_pair.encoder) is not type(pair.encoder)
        # On a Mac, the planner assumes that all of Metal's working set is free, so check the free RAM separately.
        exceeds_ram = plan.peak_usage.host_bytes > host_memory.free_bytes()
        is_sufficient = not (loses_images or exceeds_ram or is_compromise(plan, self.options))
        return MemoryFit(is_sufficient, _peak_ram_bytes(plan), uses_vram)

    def choose_pair(self, target: DescribedTarget) -> ModelPair:
        """Choose the target's drafter and image encoder."""
        pair = steps.choose(
            target,
            speculative.parse(self.speculative),
            _say_nothing,
            worker_origin=WorkerOrigin.USER if self.names_workers else WorkerOrigin.CALLER,
            local_workers=self.workers if self.draft_shortlist is None else 0,
            terms=CompanionTerms(process_setup.draft_engine_options(self.options), self.draft_block_size),
        )
        pair = in_round.place_drafter(
            pair,
            process_setup.draft_engine_options(self.options),
            _say_nothing,
            worker_count=self.workers,
            has_remote_workers=self.names_workers,
            worker_only_option=self.worker_only_option,
        )
        return replace(pair, encoder=encoder_choice.choose(target, self.options, _say_nothing, has_paired_rank=False))

    def _fit(self, pair: ModelPair, free: MemoryAmount | None) -> tuple[ModelPair, MemoryPlan]:
        return steps.fit(
            pair,
            self.options,
            _say_nothing,
            worker_options=process_setup.draft_engine_options(self.options),
            worker_count=self.workers,
            has_remote_workers=self.names_workers,
            device_count=self.place.device_count(self.options.device),
            free=free,
            shares_gpu=True,
        )


def is_compromise(plan: MemoryPlan, options: ModelOptions) -> bool:
    """Return whether the plan gives up more than spare cache capacity for lack of memory."""
    is_limited_by_memory = plan.context.limited_by is ContextLimit.MEMORY
    has_short_context = is_limited_by_memory and plan.shape.max_context < PREFERRED_CONTEXT_TOKENS
    lacks_second_slot = options.slots is AUTO and plan.shape.slots == 1
    if not plan.fits or plan.has_int8_kv_cache or plan.drafter_fallback or has_short_context or lacks_second_slot:
        return True
    layers = plan.gpu_layers
    if layers is None or not layers.is_planned:
        return False
    return layers.offloaded < layers.total or (options.n_cpu_moe is AUTO and layers.cpu_moe_layers > 0)


def _peak_ram_bytes(plan: MemoryPlan) -> int:
    return int(plan.peak_usage.host_bytes + plan.prefix_cache_gib * GIB)


def _say_nothing(line: str) -> None:
    pass
