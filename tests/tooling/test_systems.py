"""What differs by system lies in the two `system` packages, and what cannot run on Windows says so in one line."""

import re

import pytest
import typer.main

from dspark import system
from dspark.app import cli, systems
from dspark.app.serving.placement import place
from dspark.errors import UserError
from dspark.startup.settings import ParallelismOptions
from tests.platforms.windows.sources import EVERYWHERE, ROOT

OF_ONE_SYSTEM = re.compile(
    r"""\bsys\.platform\b | \bos\.name\b | (hasattr|getattr)\((os|signal|select|mmap|sys)\b
    | ^\s*(import|from)\ (fcntl|resource|termios|tty|pty|pwd|grp|readline|uvloop|msvcrt|winreg|_winapi)\b
    | \bos\.(fork|killpg|kill|nice|setsid|getppid|get(e?[ug]id|pg\w+|loadavg)|sysconf|uname|statvfs
        |p?(read|write)v|pread|pwrite|posix_\w+|sched_\w+|f?chown|fchmod|fdatasync|mkfifo
        |O_(?!RDONLY|WRONLY|RDWR|CREAT|EXCL|APPEND)\w+)\b
    | \bsignal\.(SIG(?!INT|TERM|_IGN|_DFL)\w+|setitimer|alarm|pthread_\w+)\b | \badd_(signal_handler|reader)\b
    | \bselect\.(poll|epoll|POLL\w+)\b | \bsocket\.(AF_UNIX|SO_REUSE\w+|MSG_DONTWAIT)\b | \.(sendmsg|recvmsg|madvise)\(
    | \bmmap\.(MA[PD]\w+|PROT_\w+|mmap\(-1) | \bCDLL\(None | \bWinDLL\b | \.st_[ug]id\b
    | \b(start_new_session|process_group|pass_fds|preexec_fn|creationflags)=
    | \bstr\([\w.]*\blocation\)  # a drafter's may be a name on the hub, whose slash must stay
    | \bstr\([\w.]+\.relative_to\([\w.]+\)\) | \.read_text\(\)  # names and texts that Windows would spell otherwise
    """,
    re.VERBOSE | re.MULTILINE,
)
SYSTEM_PACKAGES = ("dspark/system/", "proto/dspark_proto/system/")


def findings(text):
    return [found[0].strip() for found in OF_ONE_SYSTEM.finditer(text)]


@pytest.mark.parametrize(
    "line",
    [
        "if sys.platform == 'win32':",
        "    import fcntl",
        "os.O_NOFOLLOW",
        "signal.SIGHUP",
        "mmap.mmap(-1, 9)",
        "os.pread",
    ],
)
def test_a_call_of_one_system_is_found(line):
    assert findings(line)


def test_only_the_system_packages_differ_by_system():
    portable = [name for name in EVERYWHERE if not name.startswith(SYSTEM_PACKAGES)]
    found = {name: findings((ROOT / name).read_text("utf-8")) for name in portable}
    assert len(found) > 200
    assert {name: calls for name, calls in found.items() if calls} == {}


@pytest.fixture
def on_windows(monkeypatch):
    monkeypatch.setattr(system, "IS_POSIX", False)


def commands(group, before=()):
    for name, command in group.commands.items():
        yield from commands(command, (*before, name)) if hasattr(command, "commands") else [(*before, name)]


def test_the_launcher_and_the_laboratory_refuse_in_one_line(on_windows, capsys):
    root = typer.main.get_command(cli.app)
    refused = [words for words in commands(root) if " ".join(words) not in systems.EVERYWHERE]
    assert {("launch",), ("prove",), ("bench", "spec"), ("chaos",)} <= set(refused)
    for words in [*refused, ("status", "a-cluster")]:
        try:
            root.main(list(words), "python -m dspark.cli", standalone_mode=False)
            said = capsys.readouterr().err  # `conformance` has a status of its own for that
        except UserError as error:
            said = f"{error}\n"
        assert re.fullmatch(r".* does not run on Windows: use Linux, WSL or macOS\n", said), words
    assert root.main(["launch", "--help"], "dspark", standalone_mode=False) == 0


def test_the_other_commands_run(on_windows, tmp_path):
    typer.main.get_command(cli.app).main(["keys", str(tmp_path / "key")], "python -m dspark.cli", standalone_mode=False)
    assert (tmp_path / "key.pub").exists()


def test_several_ranks_are_refused(on_windows):
    assert place(ParallelismOptions(), {}).size == 1
    with pytest.raises(UserError, match="--tensor-parallel-size 2 does not run on Windows"):
        place(ParallelismOptions(tensor_parallel_size=2), {})
