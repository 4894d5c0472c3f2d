"""What `dspark.system` promises on every system. `make test-windows` runs it on Windows' Python too."""

import asyncio
import ctypes
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from contextlib import closing
from pathlib import Path
from pkgutil import resolve_name

import numpy as np
import pytest

from dspark import system
from dspark.app.chat.client import ChatClient
from dspark.models.config import DecoderConfig
from dspark.models.engines.packed.cache import PackedCache
from dspark_proto.capture.writer import CaptureWriter
from dspark_proto.system import win32_security
from dspark_proto.transports import TransportError
from dspark_proto.transports.curve import read_secret_key, write_curve_keys
from tests.support.processes import wait_until

on_windows = pytest.mark.skipif(system.IS_POSIX, reason="only Windows needs it")
MIB = 1 << 20
START = "import os, signal, sys, time; from dspark import system; system.prepare_process()\n"


def child(program):
    return system.Subprocess(
        [sys.executable, "-c", START + program], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )


def test_the_clock_is_fine_and_a_pipe_takes_every_script():
    program = (
        "resolution_s = time.get_clock_info('monotonic').resolution\n"
        "print(len({time.monotonic_ns() for _ in range(1000)}) > 100, resolution_s <= 1e-6)\n"
        "print('\\u6a21\\u578b \\u0416')"
    )
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONUTF8"}
    said = subprocess.run([sys.executable, "-c", START + program], env=environment, capture_output=True, check=True)
    assert said.stdout.decode().splitlines() == ["True True", "模型 Ж"]


def test_a_child_that_is_asked_to_end_can_finish_its_work():
    program = "signal.signal(signal.SIGTERM, lambda *_: sys.exit(7)); print(flush=True)\nwhile True: time.sleep(0.01)"
    with child(program) as process:
        process.stdout.readline()
        process.terminate()
        assert process.wait(60) == 7


@on_windows
def test_children_end_with_a_parent_that_is_killed():
    sleeper = "import os, time; print(os.getpid(), flush=True); time.sleep(300)"
    with child(f"system.Subprocess([sys.executable, '-c', {sleeper!r}], stdout=1).wait()") as parent:
        pid = int(parent.stdout.readline())
        assert system.is_parent_alive(pid)
        parent.kill()
        wait_until(lambda: not system.is_parent_alive(pid))


def test_the_end_of_the_input_is_noticed():
    with child("print(flush=True); system.wait_for_end_of_input(); sys.exit(7)") as process:
        process.stdout.readline()
        with pytest.raises(subprocess.TimeoutExpired):
            process.wait(0.3)
        process.stdin.close()
        assert process.wait(60) == 7


def test_a_crash_and_the_end_of_the_time_are_told_from_an_exit():
    programs = (
        "system.limit_cpu_time(0.05)\nwhile True: pass",
        "system.disable_crash_reports(); os.abort()",
        "sys.exit(2)",
    )
    statuses = []
    for program in programs:
        with child(program) as process:
            statuses.append(process.wait(60))
    assert statuses[0] == system.OUT_OF_TIME
    assert (bool(system.describe_crash(statuses[1])), system.describe_crash(statuses[2])) == (True, None)


@on_windows
def test_ctrl_c_ends_the_chats_wait_for_a_silent_server():
    def interrupt():
        with listener.accept()[0] as connected:
            connected.recv(1000)
            time.sleep(0.3)  # until the client waits
            signal.raise_signal(signal.SIGINT)
            was_heard.append(done.wait(30))

    done, was_heard = threading.Event(), []
    with socket.create_server(("127.0.0.1", 0)) as listener:
        (server := threading.Thread(target=interrupt)).start()
        with pytest.raises(KeyboardInterrupt):
            ChatClient(f"http://127.0.0.1:{listener.getsockname()[1]}").model()
        done.set()
        server.join()
    assert was_heard == [True]


@on_windows
def test_a_client_that_leaves_before_it_is_accepted_does_not_close_the_port(monkeypatch):
    accept, failures = asyncio.IocpProactor.accept, [OSError(None, "the client has left", None, 64)]

    async def unlucky(proactor, listener):
        if failures:
            raise failures.pop()
        return await accept(proactor, listener)

    async def greeting():
        async with await asyncio.start_server(lambda _, out: (out.write(b"hello"), out.close()), "127.0.0.1") as server:
            reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
            with closing(writer):
                return await reader.read()

    monkeypatch.setattr(asyncio.IocpProactor, "accept", unlucky)
    with asyncio.Runner(loop_factory=resolve_name(system.EVENT_LOOP)) as runner:
        assert (runner.run(greeting()), failures) == (b"hello", [])


def taken(array):
    """What Windows has promised of these addresses, which is what runs out there."""
    at, end, total, region = array.ctypes.data, array.ctypes.data + array.nbytes, 0, (ctypes.c_size_t * 6)()
    while at < end:
        assert ctypes.windll.kernel32.VirtualQuery(ctypes.c_void_p(at), region, ctypes.sizeof(region))
        total, at = total + (region[3] if region[4] & 0x1000 else 0), region[0] + region[3]
    return total


@on_windows
def test_a_cache_of_hundreds_of_gigabytes_takes_what_is_written_and_gives_it_back():
    config = DecoderConfig(8, 32, 36, 32, 8, 128, 32, 1e-6, 1 << 18, True)
    cache, size = PackedCache(config, 8, 1 << 18, columns=16), 512 * 4 * config.key_elements_per_token
    whole = np.frombuffer(cache._rows._memory, np.uint8)
    before, shares = taken(whole), []
    for step in (
        lambda: cache.copy_rows(7, 7, 512),
        lambda: cache.free_slot(7, 256),
        lambda: cache.copy_rows(7, 7, 512),
        lambda: cache.free_slot(7),
    ):
        step()
        shares.append(round((taken(whole) - before) / size, 1))
    assert (whole.nbytes >> 30, shares) == (288, [1, 0.5, 1, 0])


def test_memory_that_is_given_back_can_be_used_again():
    numbers = np.frombuffer(memory := system.anonymous_memory(4 * MIB), np.uint8)
    numbers[:] = 1
    system.decommit(memory, MIB - 1, MIB + 2)
    assert (numbers[:MIB].all(), numbers[2 * MIB :].all()) == (True, True)
    assert sys.platform == "darwin" or not numbers[MIB : 2 * MIB].any()
    with pytest.raises(MemoryError):
        system.anonymous_memory(1 << 60)


def let_others(path, rights):
    """rights: "read" or "write"."""
    if system.IS_POSIX:
        path.chmod(path.stat().st_mode | {"read": 0o004, "write": 0o002}[rights])
        return
    security, made = ctypes.windll.advapi32, ctypes.c_void_p()
    text = f"D:P(A;;FA;;;{win32_security.current_user_sid()})(A;;{'FR' if rights == 'read' else 'FA'};;;WD)"
    assert security.ConvertStringSecurityDescriptorToSecurityDescriptorW(text, 1, ctypes.byref(made), None)
    assert security.SetFileSecurityW(str(path), 4, made)


def test_a_secret_is_made_for_its_owner_and_refused_when_others_may_read_it(tmp_path):
    write_curve_keys(path := tmp_path / "ключ 鍵")
    assert len(read_secret_key(path)) == 40
    let_others(path, "read")
    with pytest.raises(TransportError, match=r"others may read it.*(chmod 600|icacls .* /remove \*S-1-1-0$)"):
        read_secret_key(path)


def test_a_capture_is_private_and_keeps_its_bytes(tmp_path):
    with closing(CaptureWriter(path := tmp_path / "capture")) as writer:
        writer._append(b"a\nb\x1a")
    assert (path.read_bytes()[-4:], system.describe_exposure(path, path.stat())) == (b"a\nb\x1a", None)


def test_a_private_folder_has_one_lock_takes_long_names_and_refuses_other_writers(tmp_path):
    path, name = tmp_path / "папка 夾", "x" * 250
    with closing(system.PrivateFolder(path)) as first, closing(system.PrivateFolder(path)) as second:
        assert [system.try_lock(first.lock), system.try_lock(second.lock)] == [True, False]
        first.unlock()
        assert system.try_lock(second.lock)
        os.close(first.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL))
        assert name in second.names()
        with pytest.raises(FileExistsError):
            second.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL)
    let_others(path, "write")
    with pytest.raises(OSError, match="others can write"):
        system.PrivateFolder(path)


def test_a_file_is_lengthened_beyond_the_disk(tmp_path):
    with (tmp_path / "hollow").open("wb") as file:
        system.extend_sparse_file(file.fileno(), 1 << 40)
    assert (tmp_path / "hollow").stat().st_size == 1 << 40
    (tmp_path / "hollow").unlink()


@pytest.mark.skipif("TWO_LIBRARIES" not in os.environ, reason="`make test-windows` builds them")
def test_a_function_is_found_in_a_librarys_dependency():
    outer = ctypes.CDLL(str(Path(os.environ["TWO_LIBRARIES"], "outer.dll")))
    assert not hasattr(outer, "inner")
    assert [getattr(system.find_exporting_library(outer, name), name)() for name in ("inner", "outer")] == [7, 8]
