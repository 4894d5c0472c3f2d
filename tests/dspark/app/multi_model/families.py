"""Finds the processes of a server, and those that outlive it."""

from contextlib import suppress

import psutil


def find_model_server(gateway, name):
    (process,) = [one for one in gateway.children() if f"--served-model-name={name}" in one.cmdline()]
    return process


def list_survivors(processes):
    alive = []
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            if process.status() != psutil.STATUS_ZOMBIE:
                alive.append(process)
    return alive
