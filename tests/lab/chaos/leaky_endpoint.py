"""The endpoint of a chaos run with planted leaks: each image costs it memory, an open file and a thread."""

import os
import runpy
import threading

from dspark.images.encoder import MtmdEncoder

LEAKED = []
prepare = MtmdEncoder.prepare


def prepare_and_leak(*arguments, **options):
    LEAKED.append(os.urandom(2 << 20))
    os.open(os.devnull, os.O_RDONLY)
    threading.Thread(target=threading.Event().wait, daemon=True).start()
    return prepare(*arguments, **options)


if __name__ == "__main__":
    MtmdEncoder.prepare = prepare_and_leak
    runpy.run_module("tests.lab.chaos.endpoint", run_name="__main__")
