"""The timed choice between ARM's two sets of matmul kernels, which compute the same bits.

i8mm's SMMLA instruction does twice the work of dotprod's SDOT. Some cores issue both at the same rate. Others issue
SMMLA at half the rate, and its extra shuffles then make it slower. This varies even within a vendor, so it is measured.
"""

import time
from collections.abc import Callable

DOTPROD = "neon_dotprod"
I8MM = "neon_i8mm"
ROUNDS = 7
"""Each set is timed this often, in turns, and its best time counts. Other work on the machine only adds time."""
REQUIRED_TIME_RATIO = 0.95
"""dotprod must take less than this share of i8mm's time, so that a tie gives the same choice at every start."""


def choose_arm_instructions(
    prepare_matmul: Callable[[str], Callable[[], object]], clock: Callable[[], float] = time.perf_counter
) -> str:
    """Return the faster of `DOTPROD` and `I8MM`.

    `prepare_matmul` takes the name of a set, and returns a function that runs one matmul with it.
    """
    matmuls = {name: prepare_matmul(name) for name in (DOTPROD, I8MM)}
    seconds: dict[str, list[float]] = {name: [] for name in matmuls}
    for _ in range(ROUNDS):
        for name, multiply in matmuls.items():
            start = clock()
            multiply()
            seconds[name].append(clock() - start)
    is_dotprod_faster = min(seconds[DOTPROD]) < REQUIRED_TIME_RATIO * min(seconds[I8MM])
    return DOTPROD if is_dotprod_faster else I8MM
