"""Forged frames: every field can be forged, and two forgeries that cancel are no stale reply."""

from copy import replace
from random import Random

import pytest

from dspark_proto import MessageType, decode_frame, encode_frame, read_prefix
from tests.lab.sim.forgery import Forgeries, forged
from tests.lab.sim.network import Channel
from tests.lab.sim.world import World

pytestmark = pytest.mark.system


def answers(completion: bytes, step: bytes) -> bool:
    reply, item = decode_frame(completion), decode_frame(step).message.items[0]
    return (reply.message.session, reply.prefix.key.round) == (item.session, item.round)


def frames_of(world: int) -> dict[MessageType, bytes]:
    """The first frame of each type in a world without faults. The COMPLETION is one that answers the STEP."""
    first, send = {}, Channel.send

    def noted(self: Channel, frames: list[bytes]) -> None:
        for frame in frames:
            kind = read_prefix(memoryview(frame)).type
            if kind is not MessageType.COMPLETION or answers(frame, first[MessageType.STEP]):
                first.setdefault(kind, frame)
        send(self, frames)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Channel, "send", noted)
        World(1, world, 30, []).run()
    return first


@pytest.mark.parametrize("world", [0, 1], ids=["taps", "tokens"])
def test_a_step_is_forged_whichever_of_its_bodies_is_empty(world: int) -> None:
    step = frames_of(world)[MessageType.STEP]
    assert sum(forged(step, Random(seed))[0] != step for seed in range(300)) > 100


def test_a_reply_that_puts_back_what_was_forged_in_its_step_need_not_be_refused() -> None:
    frames, forgeries = frames_of(0), Forgeries(lambda session: None)
    step, reply = (decode_frame(frames[kind]) for kind in (MessageType.STEP, MessageType.COMPLETION))
    position = reply.message.anchor_position
    items = tuple(replace(item, context_version=item.context_version + 1) for item in step.message.items)
    moved = encode_frame(replace(step.message, items=items), step.prefix.key, list(step.bodies))
    assert not forgeries.note(frames[MessageType.STEP], bytes(moved))

    def changed(**fields: int) -> bytes:
        return bytes(encode_frame(replace(reply.message, **fields), reply.prefix.key, []))

    honest = changed(context_version=reply.message.context_version + 1)
    assert forgeries.note(honest, frames[MessageType.COMPLETION])
    assert not forgeries.note(frames[MessageType.COMPLETION], changed(anchor_position=position + 1))
