"""A stand-in for the UCX proxy, which answers as a stub drafter and overwrites its staging when a frame tells it to.

It stops itself after each such command, which is how a test knows that the damage is done.
"""

import mmap
import signal
import sys

from dspark_proto.transports.ucx_mailbox import CONTROL, MailboxEnd
from dspark_proto.transports.ucx_message import messages_of
from dspark_proto.transports.ucx_proxy_main import attach_to_verifier, post, post_control
from tests.support.stub_drafter import Layout, MemoryClient

LAYOUTS = {"sparse": Layout("sparse", 32, 32_000), "dense": Layout("dense", 0, 32_000)}
OVERWRITE_ALL = b"overwrite all"
HALVE_Q = b"halve q"
PAUSE = b"pause"
USED_BYTES = 2 * 2**20
FLOAT_ONE = b"\x00\x00\x80\x3f"
FLOAT_HALF = b"\x00\x00\x00\x3f"


def main(layout_name, *numbers):
    inbox, outbox = attach_to_verifier(*map(int, numbers))
    staging = mmap.mmap(MailboxEnd(*map(int, numbers[-3:])).staging, USED_BYTES)
    drafter = MemoryClient(LAYOUTS[layout_name], 1)
    post_control(outbox, "status", 1, None)
    while True:
        while not inbox.messages:
            inbox.fetch(1000)
        connection_id, (shared_frame,) = inbox.messages[0]
        frame = bytes(shared_frame)
        inbox.release_oldest()
        if frame == OVERWRITE_ALL:
            staging[:] = b"\xff" * USED_BYTES
        elif frame == HALVE_Q:
            staging[:] = staging[:].replace(FLOAT_ONE, FLOAT_HALF)
        if frame in (OVERWRITE_ALL, HALVE_Q, PAUSE):
            signal.raise_signal(signal.SIGSTOP)
        elif connection_id != CONTROL and drafter.send([frame]) and (replies := drafter.poll(0)):
            for message in messages_of(replies):
                post(outbox, connection_id, message)


if __name__ == "__main__":
    main(*sys.argv[1:])
