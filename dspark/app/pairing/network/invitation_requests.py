"""Lets `dspark pairings --invite` ask a running server for a new code.

Request and answer are files in the pairings' folder, which the server polls anyway. Whoever can write there could
already pair any machine, so this grants nothing new. A port, in contrast, would be open to every local user.
"""

import time
from collections.abc import Callable

from pydantic import BaseModel

from dspark.app.pairing.network.addresses import HostAddress
from dspark.app.pairing.network.store import PairingStore
from dspark.errors import UserError
from dspark_proto.join.pairing import PairingCode

ANSWER_TIMEOUT_S = 5.0
_MAX_AGE_S = 60.0
"""The age beyond which a file is ignored, because its writer was killed."""
_REQUEST_FILE = "invitation-{}.request"
_ANSWER_FILE = "invitation-{}.answer"


class _Answer(BaseModel):
    address: HostAddress
    code: PairingCode | None = None
    error: str = ""


def request(store: PairingStore, port: int) -> tuple[HostAddress, PairingCode]:
    """Return the address of the server that has the link port `port`, and a new code from it. Raises UserError."""
    store.take_message(_ANSWER_FILE.format(port), _MAX_AGE_S)  # discard any stale answer
    store.leave_message(_REQUEST_FILE.format(port), b"")
    deadline_s = time.monotonic() + ANSWER_TIMEOUT_S
    try:
        while time.monotonic() < deadline_s:
            if content := store.take_message(_ANSWER_FILE.format(port), _MAX_AGE_S):
                answer = _Answer.model_validate_json(content)
                if answer.code is None:
                    raise UserError(answer.error)
                return answer.address, answer.code
            time.sleep(0.05)
    finally:
        store.take_message(_REQUEST_FILE.format(port), _MAX_AGE_S)  # withdraw the request if nobody has taken it
    raise UserError(
        f"no server here takes paired machines at port {port}: start `dspark serve --invite`, "
        "or give the port of its --join-listen as --join-port"
    )


def answer_if_asked(store: PairingStore, address: HostAddress, invite: Callable[[], PairingCode]) -> None:
    """Answer a request to the server at `address` with the result of `invite`. Raises UserError."""
    if store.take_message(_REQUEST_FILE.format(address.port), _MAX_AGE_S) is None:
        return
    try:
        answer = _Answer(address=address, code=invite())
    except UserError as error:
        answer = _Answer(address=address, error=str(error))
    store.leave_message(_ANSWER_FILE.format(address.port), answer.model_dump_json().encode())
