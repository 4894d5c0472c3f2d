"""What nobody foresaw, in one link of a pool: it costs that link alone, is said once, and is over with its cause."""

import logging
import threading

import pytest

from dspark_spark.drafting.link.guard import ReopeningTransport
from tests.support.pool_helpers import TOKENS, check_text, prompts, start
from tests.support.rig import Parts, Wire, build_pool_rig, build_rig

pytestmark = [pytest.mark.on_packed, pytest.mark.usefixtures("retry_at_once")]


@pytest.mark.parametrize("call", ["poll", "send"])
def test_an_unexpected_exception_ends_one_link_and_no_other(
    parts: Parts, call: str, caplog: pytest.LogCaptureFixture
) -> None:
    undisturbed = [build_rig(parts).answer(prompt, max_tokens=TOKENS).ids for prompt in prompts()]
    rig = build_pool_rig(parts)
    readers = start(rig)
    bad = rig.wires[0]

    def broken(*_: object) -> None:
        raise ZeroDivisionError("planted")

    setattr(bad, call, broken)
    for _ in range(5):
        rig.engine.step()
    assert rig.states() == ["connecting", "up"]
    assert bad.closed
    assert "planted" in (rig.pool.last_error or "")
    (said,) = [record for record in caplog.records if record.levelno == logging.ERROR]
    assert "memory 0" in said.getMessage()
    delattr(bad, call)
    while rig.states() != ["up", "up"]:
        rig.engine.step()
    rig.finish(*readers)
    rig.answer(prompts()[0])  # the first of two idle workers drafts for it: the link is as good as new
    check_text(rig, readers, undisturbed)


def test_a_transport_is_opened_again_once_that_works() -> None:
    tries, client = [OSError("not yet"), OSError("not yet")], Wire(None)  # type: ignore[arg-type]

    def connect() -> Wire:
        if tries:
            raise tries.pop()
        return client

    reopening = ReopeningTransport(connect, 0.001)
    assert (reopening.send([b""]), reopening.poll(0)) == (False, ())
    while (opened := reopening.take_opened()) is None:
        pass
    assert opened is client
    assert reopening.trouble == "not yet"


def test_a_transport_that_nobody_wants_any_more_is_closed() -> None:
    client, opening, may_open = Wire(None), threading.Event(), threading.Event()  # type: ignore[arg-type]

    def connect() -> Wire:
        opening.set()
        may_open.wait(10)
        return client

    reopening = ReopeningTransport(connect, 0.0)
    assert opening.wait(10)
    reopening.close()
    may_open.set()
    reopening._thread.join(10)
    assert client.closed
    assert reopening.take_opened() is None
