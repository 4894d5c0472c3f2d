"""Workers inside a verifier's process."""

import gc
import weakref

from dspark_workers import server
from dspark_workers.in_process import ColocatedWorker


class Target:
    pass


class WorkerWithDrafter:
    """Like a real worker, it keeps the `ColocatedTarget` for its drafter."""

    def __init__(self, _settings, _outline, _spec, colocated_target, _register_cleanup):
        self.colocated_target = colocated_target
        self.peers = {}


def test_dropping_a_colocated_worker_frees_the_target_without_a_garbage_collection(monkeypatch):
    monkeypatch.setattr(server, "build_beside", WorkerWithDrafter)
    worker, target = ColocatedWorker(None, None, None), Target()
    worker.load(target, None, lambda _: None)
    target_ref = weakref.ref(target)
    gc.disable()
    try:
        del target
        assert target_ref() is not None
        del worker
        assert target_ref() is None
    finally:
        gc.enable()
