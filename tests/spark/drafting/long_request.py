"""A request that is in the middle of its rounds."""

from typing import Any

from tests.support.rig import Reader, Rig

PROMPT = [3, 14, 15, 92, 65, 35]
TOKENS = 40


def start(rig: Rig, steps: int = 3, **params: Any) -> Reader:
    """A long greedy request that is being drafted for."""
    reader = rig.ask(PROMPT, max_tokens=TOKENS, **params)
    while len(reader.deltas) < steps:
        rig.engine.step()
    assert rig.link.up
    return reader
