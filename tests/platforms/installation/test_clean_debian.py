"""The README's first two commands, in a new Debian 12 that has Python, make and git, but no compiler.

The test needs root, debootstrap and micromamba.
The commands run as an ordinary user, and download what they would for any user.
"""

import os
import re
import shutil
import signal
import subprocess
from contextlib import suppress

import pytest

from tests.e2e.manual.blocks import commands_in
from tests.support.installations import NETWORK_VARIABLES, ROOT, call, make_debian, make_repository

pytestmark = [
    pytest.mark.install,
    pytest.mark.skipif(not (shutil.which("debootstrap") and os.geteuid() == 0), reason="needs root and debootstrap"),
]

USER = "1000:1000"


@pytest.fixture
def debian(tmp_path):
    """The root folder of the new system, with a clone of this repository in the user's home."""
    root = tmp_path / "debian"
    make_debian(root, "make", "git")
    call("chroot", root, "useradd", "--create-home", "--uid", "1000", "user", cwd=tmp_path)
    make_repository(root / "home/user/dspark")
    call("chown", "--recursive", USER, root / "home/user", cwd=tmp_path)
    yield root
    shutil.rmtree(root)


def open_terminal(root, command, **variables):
    """Start `command` in the user's clone. The mounts are private, and vanish with the process."""
    script = f"""
        mount -t proc proc "$0/proc"
        mount -t sysfs -o ro sysfs "$0/sys"
        mount -t tmpfs shm "$0/dev/shm"
        exec {shutil.which("chroot")} --userspec={USER} "$0" env --chdir=/home/user/dspark sh -c "$1"
    """
    environment = {name: value for name, value in os.environ.items() if NETWORK_VARIABLES.fullmatch(name)}
    environment |= {"PATH": "/usr/bin:/bin", "HOME": "/home/user", "LANG": "C.UTF-8", **variables}
    print(f"$ {command}")
    return subprocess.Popen(
        ["unshare", "--mount", "sh", "-ec", script, root, command],
        env=environment,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    )


def read_until_ready(server):
    for line in server.stdout:
        print(line, end="")
        if ready := re.match(r"ready: (http\S+)", line):
            return ready[1]
    pytest.fail("the server ended before it was ready")


def test_the_readme_serves_and_chats(debian):
    serve, chat, *_ = commands_in((ROOT / "README.md").read_text("utf-8"))
    assert not (debian / "usr/bin/cc").exists()
    # The new system shares this machine's network, on which the README's port may be taken.
    with open_terminal(debian, serve, PORT="0") as server:
        try:
            url = read_until_ready(server)
            with open_terminal(debian, f"{chat} --url {url}") as client:
                answer, _ = client.communicate("Why is the sky blue?\n")
            print(answer)
            assert client.returncode == 0
            assert "scatter" in answer
            assert re.search(r"[1-9]\d* of \d+ draft tokens accepted", answer)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(server.pid, signal.SIGINT)
            print(server.communicate()[0])
