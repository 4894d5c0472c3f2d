"""Times of a pass by its rows, for the planner of the depth."""

DEPTH = 4


def flat(_rows: int) -> float:
    """Rows that cost nothing: memory-bound."""
    return 0.010


def steep(rows: int) -> float:
    """Every row costs a whole step: compute-bound."""
    return 0.010 * rows
