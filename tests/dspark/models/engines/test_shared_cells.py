"""`SharedCells` against slots that really hold cells."""

import random

import pytest

from dspark.models.engines.shared_cells import SharedCells


@pytest.mark.parametrize("seed", range(10))
def test_it_counts_the_distinct_cells_of_any_slots_at_any_lengths(seed):
    dice, shared, slots = random.Random(seed), SharedCells(), [[] for _ in range(5)]
    for _ in range(200):
        source, slot = dice.sample(range(5), 2)
        if dice.random() < 0.5:
            end = dice.randint(0, len(slots[source]))
            middle = dice.randint(0, end)
            slots[slot] = slots[source][:end]
            shared.share(source, slot, middle)
            shared.share(source, slot, end, start=middle)
        else:
            start = dice.randint(0, len(slots[slot]))
            slots[slot][start:] = [object() for _ in range(dice.randrange(30))]
            shared.cut(slot, start)
        lengths = {slot: dice.randint(0, len(slots[slot])) for slot in dice.sample(range(5), dice.randint(1, 5))}
        assert shared.count(lengths) == len({cell for slot in lengths for cell in slots[slot][: lengths[slot]]})
        others = {cell for other in lengths if other != source for cell in slots[other][: lengths[other]]}
        assert shared.count_common(source, lengths) == len(others.intersection(slots[source]))


def test_cells_after_a_gap_count_for_each_slot():
    shared = SharedCells()
    shared.share(0, 1, 20, start=10)
    assert shared.count({0: 20, 1: 20}) == 40
