"""The model at the sizes that are checked: each small enough for seconds, together every action of it.

Every entry makes one model; its goals say what must be reachable in it.
"""

from collections.abc import Callable
from typing import Final

from .explore import Model
from .slot_ledger import SlotLedger

CHECKS: Final[dict[str, Callable[[], Model]]] = {
    "slot: every action, two generations": lambda: SlotLedger(
        rounds=1, goals=("accepted in generation 1 of worker 200", "quarantine", "commit alone")
    ),
    "slot: two rounds of one generation": lambda: SlotLedger(generations=1, goals=("commit on STEP", "commit alone")),
    "slot: replies of a generation that timed out": lambda: SlotLedger(
        generations=3,
        rounds=1,
        without=("CANCEL", "CLOSE", "fail", "COMMIT"),
        goals=("accepted in generation 3 of worker 200", "quarantine"),
    ),
    "slot: commits that race a reset": lambda: SlotLedger(
        without=("CANCEL", "CLOSE", "fail", "deadline"),
        goals=("accepted in generation 2 of worker 200", "commit on STEP", "commit alone"),
    ),
    "slot: a new connection, a restarted worker": lambda: SlotLedger(
        rounds=1,
        reconnects=1,
        without=("CANCEL", "fail", "COMMIT"),
        goals=("accepted in generation 2 of worker 200", "accepted in generation 1 of worker 201", "quarantine"),
    ),
}
