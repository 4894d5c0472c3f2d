"""The simplest stopping rule, which proofs compare the served ones with."""

from dataclasses import dataclass

from dspark.sampling.stopping_rules import StoppingRuleInput


@dataclass(frozen=True, slots=True)
class FixedDepth:
    """Verify ``depth`` drafts of every request."""

    depth: int

    def admits(self, visible: StoppingRuleInput) -> bool:
        return visible.position <= self.depth
