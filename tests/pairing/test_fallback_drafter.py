"""Which guests get a draft model in place of the server's companion, and for how long."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from dspark.app.joining.fallback_drafter import PATIENCE_S, RETRY_INTERVAL_S, FallbackDrafter
from dspark.errors import UserError
from dspark.pairing.host import GuestState
from dspark_proto.join.messages import Status

COMPANION_TASK = 5
DRAFT_MODEL = SimpleNamespace(task="its task", quality=SimpleNamespace(name="small"))
FAILURE = Status(task=COMPANION_TASK, phase="failed", reason="no")
FAILED = GuestState("laptop", b"key", "10.0.0.2", status=FAILURE, link_number=1)
READY = replace(FAILED, status=Status(task=COMPANION_TASK, phase="ready"))


class Server:
    """A fallback whose downloads have the `outcomes`, and end within the call that starts them."""

    def __init__(self):
        self.sent_tasks = []
        self.outcomes = [DRAFT_MODEL]
        task = SimpleNamespace(number=COMPANION_TASK)
        host = SimpleNamespace(task=task, set_guest_task=lambda key, task: self.sent_tasks.append(task))
        self._fallback = FallbackDrafter(host, None, SimpleNamespace(drafter=SimpleNamespace(has_fallback=True)))
        self._fallback._fetch_draft_model = self._download

    def _download(self):
        outcome = self.outcomes.pop(0)
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    def see(self, guest, now_s):
        self._fallback.update(guest, now_s)
        if self._fallback._download:
            self._fallback._download.join()
        return self._fallback.update(guest, now_s)


@pytest.fixture
def server():
    return Server()


def test_a_guest_that_keeps_failing_gets_the_draft_model_until_it_connects_again(server):
    assert server.see(FAILED, 0) is None
    assert server.see(FAILED, PATIENCE_S) is DRAFT_MODEL
    assert server.see(replace(FAILED, link_number=2), PATIENCE_S + 1) is None
    assert server.sent_tasks == [DRAFT_MODEL.task, None]


def test_a_guest_that_has_run_the_companion_keeps_it(server):
    for now_s, guest in enumerate((FAILED, READY, FAILED, FAILED)):
        assert server.see(guest, now_s * PATIENCE_S) is None
    assert server.outcomes == [DRAFT_MODEL]  # nothing was downloaded


def test_a_failed_download_is_tried_again_and_logged_once(server, caplog):
    server.outcomes = [UserError("the hub is down"), UserError("the hub is down"), DRAFT_MODEL]
    server.see(FAILED, 0)
    results = [server.see(FAILED, PATIENCE_S + attempt * RETRY_INTERVAL_S) for attempt in range(3)]
    assert results == [None, None, DRAFT_MODEL]
    assert sum("the hub is down" in message for message in caplog.messages) == 1
