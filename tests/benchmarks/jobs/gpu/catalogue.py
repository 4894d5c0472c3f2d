"""The timed jobs of a GPU, and the servers that they need."""

import random
from copy import replace
from dataclasses import dataclass
from enum import StrEnum

_FIRST_WORD_ID = 300
"""The first token after the bytes and the special tokens of the random model's vocabulary."""
_END_WORD_ID = 2000
TOP_P = 0.95


class Drafting(StrEnum):
    """How a server drafts. Each value takes one start.

    The baseline needs its own server, because a server with a drafter writes the drafter's KV cache for every request.
    """

    FIXED = "at a fixed depth"
    NONE = "without a drafter"
    WORKER = "with a worker on the same GPU"
    ADAPTIVE = "at an adaptive depth"

    @property
    def has_fixed_depth(self) -> bool:
        return self in (Drafting.FIXED, Drafting.WORKER)


@dataclass(frozen=True, slots=True)
class GpuJob:
    """Requests that are sent at once. With one answer token, the figure is the TTFT, and otherwise a step's time."""

    name: str
    title: str
    drafting: Drafting
    streams: int = 1
    prompt_tokens: int = 1000
    answer_tokens: int = 192
    temperature: float = 0.0

    @property
    def is_prefill(self) -> bool:
        return self.answer_tokens == 1

    @property
    def context_tokens(self) -> int:
        """The context that a request needs, with room for a round's drafts."""
        return self.prompt_tokens + self.answer_tokens + 16

    @property
    def top_p(self) -> float:
        return TOP_P if self.temperature else 1.0

    def make_prompts(self, repetition: int) -> list[list[int]]:
        """Return prompts that are the same for every program, and that no other job or repetition has."""
        generator = random.Random(f"{self.name} {repetition}")
        words = range(_FIRST_WORD_ID, _END_WORD_ID)
        return [generator.choices(words, k=self.prompt_tokens) for _ in range(self.streams)]

    def shrink(self) -> GpuJob:
        return replace(self, streams=min(self.streams, 2), prompt_tokens=16, answer_tokens=min(self.answer_tokens, 12))


SAMPLED_STEP = GpuJob("sampled-step", "a sampled step without drafts", Drafting.NONE, temperature=1, answer_tokens=384)
USELESS_DRAFTER = replace(
    SAMPLED_STEP, name="useless-drafter", title="the same with a useless drafter", drafting=Drafting.ADAPTIVE
)
LOCAL_ROUND = GpuJob("round-1", "a sampled round, 1 stream", Drafting.FIXED, 1, temperature=1)
WORKER_ROUND = replace(LOCAL_ROUND, name="worker-round", title="the same with a worker", drafting=Drafting.WORKER)
JOBS = (
    LOCAL_ROUND,
    WORKER_ROUND,
    GpuJob("round-8", "a sampled round, 8 streams", Drafting.FIXED, 8, temperature=1),
    GpuJob("round-32", "a sampled round, 32 streams", Drafting.FIXED, 32, temperature=1),
    GpuJob("step", "a greedy step without drafts", Drafting.NONE),
    GpuJob("streams-256", "256 greedy streams without drafts, after 128 tokens", Drafting.NONE, 256, prompt_tokens=128),
    GpuJob("prefill", "prefill of 4,096 tokens", Drafting.NONE, prompt_tokens=4096, answer_tokens=1),
    SAMPLED_STEP,
    USELESS_DRAFTER,
)


def select_jobs(names: list[str], is_trial: bool) -> list[GpuJob]:
    return [job.shrink() if is_trial else job for job in JOBS if job.name in names]
