"""The endpoint of a chaos run that leaks `LEAK_BYTES` for each request, and is paged out at `PAGE_OUT_AT_REQUEST`."""

import os
import runpy
from itertools import count

from dspark_spark.engine.request_queue import RequestQueue
from tests.support.paging import page_out

LEAKED = []
REQUEST_NUMBERS = count(1)
submit = RequestQueue.submit


def submit_and_leak(queue, request, sink):
    if leak_bytes := int(os.environ["LEAK_BYTES"]):
        LEAKED.append(os.urandom(leak_bytes))
    if next(REQUEST_NUMBERS) == int(os.environ["PAGE_OUT_AT_REQUEST"]):
        page_out()
    submit(queue, request, sink)


if __name__ == "__main__":
    RequestQueue.submit = submit_and_leak
    runpy.run_module("tests.lab.chaos.endpoint", run_name="__main__")
