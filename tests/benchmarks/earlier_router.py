"""Starts the router of another installation of dspark, against which the benchmarks compare today's."""

import subprocess

from dspark.app.router import control
from tests.dspark.app.router.routers import router_command


def command_of(python):
    """Return a `router_command` for the installation that `python` runs. Up to 0.9, it knew only `http` URLs."""
    question = "from dspark.app.router.control import DSPARK_SCHEME"
    has_scheme = subprocess.run([python, "-P", "-c", question], capture_output=True).returncode == 0

    def command(folder, port, urls):
        urls = urls if has_scheme else [url.replace(control.DSPARK_SCHEME, "http", 1) for url in urls]
        return [python, "-P", *router_command(folder, port, urls)[1:]]

    return command
