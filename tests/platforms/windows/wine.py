"""Windows' Python under Wine, with the wheel in an environment whose path has spaces and other scripts."""

import os
import re
import shutil
import signal
import subprocess
import threading
import uuid
import zipfile
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

from tests.support.processes import ROOT, WatchedProcess, wait_until

PATIENCE_S = 900
WAKEUP_WARNING_START = "Exception ignored while trying to send to the signal wakeup fd:"
WAKEUP_WARNING_END = "BlockingIOError: [WinError 10035]"


@dataclass
class Started(WatchedProcess):
    mark: str = ""

    def read(self):
        """Collect the output, without a warning that Wine causes.

        Wine refuses a send on a non-blocking socket while another thread sends on it, however empty its buffer is.
        A signal and its handler both wake asyncio through one socket, and Python warns if the signal's send fails.
        """
        warning_lines = []
        for line in map(str.rstrip, self.process.stdout):
            if warning_lines and line.startswith(WAKEUP_WARNING_END):
                warning_lines.clear()
            elif warning_lines or line == WAKEUP_WARNING_START:
                warning_lines.append(line)
            else:
                self.lines.append(line)
        self.lines += warning_lines

    def wait_for(self, pattern):
        def found():
            return next(filter(None, (re.search(pattern, line) for line in list(self.lines))), None)

        wait_until(lambda: found() or self.process.poll() is not None, PATIENCE_S)
        assert found(), "\n".join(self.lines)
        return found()[1]

    def ctrl_c(self):
        """As a terminal sends it. The status of the process."""
        os.killpg(self.process.pid, signal.SIGINT)
        return self.process.wait(PATIENCE_S)

    def family(self):
        """Wine's processes are not Linux's children of those that started them."""
        every = psutil.process_iter(["environ", "cmdline"])
        marked = (one for one in every if (one.info["environ"] or {}).get("STARTED_AS") == self.mark)
        return [one for one in marked if "dspark" in " ".join(one.info["cmdline"] or ())]


class Wine:
    """folder: that of install.sh."""

    def __init__(self, folder, wheel):
        self._drive = folder / "prefix" / "drive_c"
        self.home = self._drive / "Мои модели 模型"
        kept = {name: os.environ[name] for name in ("PATH", "HOME")}
        self.environment = kept | {
            "LANG": "C.UTF-8",
            "WINEPREFIX": str(self._drive.parent),
            "PYTHONFAULTHANDLER": "1",
            "WINEDEBUG": "-all",
            "WINEDLLOVERRIDES": "ucrtbase=n,b;mscoree,mshtml=;winedbg.exe=d",  # Wine 8's own ucrtbase has gaps
            "HF_HUB_DISABLE_SYMLINKS": "1",  # as for most users; Wine 8 only pretends to make them
            "TWO_LIBRARIES": self.path(folder / "libraries"),
        }
        self._drive.parent.mkdir(exist_ok=True)
        self._tool("wineserver", "--persistent=60")
        if not (self._drive.parent / "ready").exists():
            self._tool("wine", "wineboot", "--init")
            self._tool("wine", "winecfg", "-v", "win10")
            (self._drive.parent / "ready").touch()
        self._tool("wine", "cmd", "/c", "exit")  # Wine's services would keep the pipes of the first program open
        shutil.rmtree(self.home, ignore_errors=True)
        self.home.mkdir()
        self._python = folder / "python" / "python.exe"
        self.run("-m", "venv", "--without-pip", "--system-site-packages", "venv")
        self._python = self.home / "venv" / "Scripts" / "python.exe"
        with zipfile.ZipFile(wheel) as archive:
            archive.extractall(self.home / "venv" / "Lib" / "site-packages")
        shutil.copytree(ROOT / "tests", self.home / "tests", ignore=shutil.ignore_patterns("__pycache__"))
        shutil.copytree(ROOT / "proto" / "examples", self.home / "proto" / "examples")
        shutil.copy(ROOT / "pyproject.toml", self.home)

    def _tool(self, *command):
        quiet = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.DEVNULL)
        subprocess.run(command, env=self.environment, timeout=PATIENCE_S, **quiet)

    def close(self):
        """It ends the processes of this prefix, and no others."""
        self._tool("wineserver", "--kill")
        self._tool("wineserver", "--wait")

    def path(self, path):
        """As Windows' programs name it."""
        drive, root = ("C:", self._drive) if path.is_relative_to(self._drive) else ("Z:", Path("/"))
        return "\\".join([drive, *path.relative_to(root).parts])

    @contextmanager
    def started(self, *words, piped=b"", **variables):
        """Python with these arguments. It needs pipes, and on drive C it does not find Linux's /sys."""
        command = ["wine", self.path(self._python), *(self.path(w) if isinstance(w, Path) else w for w in words)]
        environment = self.environment | variables | {"STARTED_AS": (mark := uuid.uuid4().hex)}
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "errors": "replace"}
        process = subprocess.Popen(command, cwd=self.home, env=environment, start_new_session=True, **pipes)
        process.stdin.buffer.write(piped)
        process.stdin.close()
        started = Started(process, mark=mark)
        (reader := threading.Thread(target=started.read, daemon=True)).start()
        try:
            yield started
        finally:
            process.kill()
            process.wait()
            for left in started.family():
                with suppress(psutil.NoSuchProcess):
                    left.kill()
            reader.join(5)
            print(*started.lines, sep="\n")  # pytest shows it after a failure

    def run(self, *words, status=0, **variables):
        """What it has said."""
        with self.started(*words, **variables) as started:
            ended = started.process.wait(PATIENCE_S)
        said = "\n".join(started.lines)
        assert ended == status, said
        return said
