"""Plays ssh and sshd on this machine: `ssh_stand_in.py FOLDER [OPTIONS] -- HOST COMMAND`.

The command runs behind pipes, so killing this process is a reset connection. While FOLDER has a file `down`, no new
connection succeeds, and while it has `lossy`, what the command writes is lost.
"""

import os
import subprocess
import sys
import threading
from contextlib import suppress
from pathlib import Path


def copy(source, sink, is_lost=lambda: False):
    with suppress(OSError):
        while data := os.read(source, 1 << 16):
            while data and not is_lost():
                data = data[os.write(sink, data) :]


def main():
    folder = Path(sys.argv[1])
    host, *command = sys.argv[sys.argv.index("--") + 1 :]
    if (folder / "down").exists():
        sys.exit(f"ssh: connect to host {host} port 22: No route to host")
    pipe = subprocess.PIPE
    remote = subprocess.Popen(f"exec {' '.join(command)}", shell=True, stdin=pipe, stdout=pipe, start_new_session=True)

    def copy_input():
        copy(0, remote.stdin.fileno())
        remote.stdin.close()

    threading.Thread(target=copy_input, daemon=True).start()
    copy(remote.stdout.fileno(), 1, (folder / "lossy").exists)
    os._exit(remote.wait())


if __name__ == "__main__":
    main()
