"""A forward pass that runs out of memory costs the request that is too large, and nobody else."""

import pytest

from tests.failing_cuda import out_of_memory

SHORT, LONG = [3, 14, 15], list(range(20, 120))


@pytest.mark.parametrize("error", [out_of_memory(), MemoryError()])
@pytest.mark.parametrize("alone", [False, True])
@pytest.mark.parametrize("longest", [60, 110], ids=["in its prompt", "in its answer"])
def test_the_largest_request_ends_and_the_others_keep_their_text(rig, monkeypatch, error, alone, longest):
    wanted, forward = rig.answer(SHORT).ids, rig.parts.model.forward

    def bounded(rows, segments, **named):
        result = forward(rows, segments, **named)  # as far as it can get: all rows of the cache are written
        if any(one.start + len(one.tokens) > longest for one in segments):
            raise error
        return result

    monkeypatch.setattr(rig.parts.model, "forward", bounded)
    others, large = [rig.ask(SHORT) for _ in range(0 if alone else 2)], rig.ask(LONG)
    rig.finish(large, *others)
    assert large.finish == "error"
    assert "ran out of memory" in large.last.error
    assert [one.ids for one in (*others, rig.answer(SHORT))] == [wanted] * (len(others) + 1)
    rig.check_idle()
    rig.check_books()
