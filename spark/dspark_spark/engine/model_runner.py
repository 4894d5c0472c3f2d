"""The seam between the engine, which plans a step, and the *model runner*, which computes it.

`HostRunner` gets logits from any `Target`, and accepts drafts on the host. `dspark_spark.cuda_runner` drafts, verifies
and samples on a GPU. Neither changes a request's text: each fills in the step's outcomes, which the engine commits.
"""

from collections import abc
from typing import Any, Protocol

from dspark.models.segments import Target
from dspark_spark.engine.sequence import Sequence
from dspark_spark.engine.step import EngineStep


class ModelRunner(Protocol):
    """What computes the engine's steps. Each step goes through `launch`, `wait` and `decide`."""

    is_asynchronous: bool
    """Whether `launch` returns while a device still computes. Only then is `wait` called."""
    can_overlap: bool
    """Whether it can launch a step before it has waited for the last one. Only then is `can_launch_after` called."""
    drafts_in_round: bool
    """Whether it has a drafter, which fills in the step's pending proposals."""
    max_sampled_rows: int | None
    """The most tokens of a step for which it can sample, which are the anchors and drafts, or None for any number."""

    def attach_target(self, model: Target, kv_cache: Any) -> None:
        """Compute with this target and its KV cache from now on."""

    def detach_target(self) -> None:
        """Drop every reference to the target, without calling it."""

    def make_pass_timer(self, text: abc.Sequence[int]) -> abc.Callable[[int], float]:
        """Return a function that times a pass over a number of tokens of `text`, between two steps."""

    def add_request(self, sequence: Sequence) -> None:
        """Take note of a request that has got a slot."""

    def remove_request(self, sequence: Sequence) -> None:
        """Forget a request that is about to lose its slot."""

    def can_launch_after(self, step: EngineStep) -> bool:
        """Return whether the device can continue the requests of this launched step without the host."""

    def launch(self, step: EngineStep, has_arrivals: abc.Callable[[], bool]) -> None:
        """Begin the step's forward pass. After an error for lack of memory, it may be called with a smaller batch.

        A long pass may end early once `has_arrivals`. The batch then keeps only what was computed.

        A step that `follows` another continues some of its requests after their verdicts, in the next round of each.
        Requests may leave its batch before `wait`, and if all do, `wait` is not called.
        """

    def wait(self, step: EngineStep) -> None:
        """Wait for the device, and fill in the step's pending proposals."""

    def decide(self, step: EngineStep) -> None:
        """Fill in the step's `outcomes`, and the logprobs of the prompts that want them."""
