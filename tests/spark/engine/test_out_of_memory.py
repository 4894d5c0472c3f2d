"""A lack of memory costs the request that is too large, or the drafts of one, and nobody else."""

import pytest

from tests.support.failing_cuda import out_of_memory

SHORT, LONG = [3, 14, 15], list(range(20, 120))


@pytest.mark.expensive_except("in its answer-False-*")
@pytest.mark.parametrize("error", [out_of_memory(), MemoryError()])
@pytest.mark.parametrize("alone", [False, True])
@pytest.mark.parametrize("longest", [60, 110], ids=["in its prompt", "in its answer"])
@pytest.mark.system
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


@pytest.mark.parametrize("call", ["open", "add_taps", "add_tokens", "close"])
def test_a_worker_outlives_a_lack_of_memory_in_every_call_of_its_slots(rig, monkeypatch, call):
    worker, wanted = rig.wire.worker, rig.answer(SHORT).ids
    failures = worker.counters.failed_steps

    def fail(*_):
        raise out_of_memory()

    with monkeypatch.context() as patch:
        patch.setattr(worker._leases._state._drafter, call, fail)
        assert rig.answer(SHORT).ids == wanted
    assert rig.link.up  # the rig's worker runs within the link, which would go down with what the worker raises
    assert (worker.counters.failed_steps > failures, worker.free_slots) == (call != "close", 4)
