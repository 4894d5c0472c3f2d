"""The timed choice between ARM's two sets of matmul kernels, which compute the same bits.

i8mm's SMMLA does twice the work of an SDOT. Some cores run both at the same rate, while others run SMMLA at half of it,
and then lose by its reordering. That differs even between one vendor's generations, so it is measured, not looked up.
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
