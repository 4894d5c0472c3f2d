"""The child's side of `process.calls`, which runs functions that may crash or hang in a separate process.

The parent sends calls on standard input, and gets replies on standard output. Each is a line of JSON, followed by a
binary *payload*, such as an image's pixels.
"""

import os
import queue
import threading
import traceback
from collections.abc import Callable, Collection, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any, NoReturn

from dspark import system
from dspark.process.calls.messages import CallReply, encode_header, read_message, write_message
from dspark.process.children import child_processes, link

Handler = Callable[..., CallReply]
"""A function of the child. It gets the call's payload, and then the call's arguments."""


def serve(make_handlers: Callable[[], Mapping[str, Handler]], background_functions: Collection[str] = ()) -> NoReturn:
    """Answer the parent's calls until the parent closes the pipe.

    Calls run one at a time in the main thread. Calls of `background_functions` run one at a time in a second thread.
    """
    link.exit_if_parent_has_other_version()
    system.disable_crash_reports()
    input_descriptor, output_descriptor = child_processes.take_over_pipes()
    calls = os.fdopen(input_descriptor, "rb")
    replies = os.fdopen(output_descriptor, "wb")
    write_lock = threading.Lock()
    handlers = make_handlers()
    main_thread_calls: queue.SimpleQueue[tuple[dict[str, Any], bytes]] = queue.SimpleQueue()
    background_thread = ThreadPoolExecutor(1)

    def answer(call: dict[str, Any], payload: bytes) -> None:
        try:
            reply = handlers[call["function"]](payload, *call["arguments"])
            header_line = encode_header({"number": call["number"], "value": reply.value}, reply.payload)
        except Exception as error:  # the parent must get an answer, whatever has failed
            reply = CallReply()
            header_line = encode_header({"number": call["number"], "error": _describe(error)}, reply.payload)
        with write_lock, suppress(OSError):  # the parent has ended, which `read_calls` sees too
            write_message(replies, header_line, reply.payload)

    def read_calls() -> None:
        try:
            while message := read_message(calls):
                if message[0]["function"] in background_functions:
                    background_thread.submit(answer, *message)
                else:
                    main_thread_calls.put(message)
                del message  # its payload may be large, and the next call may be hours away
            _kill_descendants()
        finally:
            os._exit(0)  # a running function cannot be interrupted, and freeing a GPU that has failed can hang

    threading.Thread(target=read_calls, name="dspark-calls", daemon=True).start()
    while True:
        answer(*main_thread_calls.get())


def _describe(error: Exception) -> dict[str, object]:
    return {
        "types": [error_type.__name__ for error_type in type(error).__mro__],
        "text": str(error),
        "arguments": getattr(error, "constructor_arguments", [str(error)]),  # an error with fields lists those
        "repr": repr(error),
        "traceback": "".join(traceback.format_exception(error)),
    }


def _kill_descendants() -> None:
    import psutil  # only now, so that the child starts sooner

    for descendant in psutil.Process().children(recursive=True):
        with suppress(psutil.Error):
            descendant.kill()
