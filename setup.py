"""Chooses the compiler for the C code that pyproject.toml lists: the system's where it is fit, else `zig cc`.

DSPARK_WHEEL_FOR names one of PLATFORMS, and then zig builds for that, on any machine.
ctypes loads the libraries, so they suit every Python and need none of its headers.
"""

import os
import platform
import shlex
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

from setuptools import Extension, setup
from setuptools.command.build_ext import build_ext
from setuptools.errors import CompileError

ZIG = "ziglang==0.17.1"
PLATFORMS = {
    "manylinux_2_17_x86_64": "x86_64-linux-gnu.2.17",
    "manylinux_2_17_aarch64": "aarch64-linux-gnu.2.17",
    "macosx_11_0_arm64": "aarch64-macos.11.0",
    "win_amd64": "x86_64-windows-gnu",
}
"""zig's target by a wheel's tag."""
WITH_VECTORS = {"x86_64": "x86_64", "amd64": "x86_64", "aarch64": "aarch64", "arm64": "aarch64"}
"""The architectures that have vector kernels: zig's name for each, by the name that the system reports."""
BYTES_PER_COMPILER = 768 << 20
"""GCC takes about 400 MiB for one instruction set, and the rest of an installation runs beside it."""
MEMORY_LIMIT_FILES = ("/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes")
PROBE = """
#include <math.h>
#include <pthread.h>
#include <stdatomic.h>
#if defined(__clang__) ? __clang_major__ < 14 : __GNUC__ < 11
#error "too old for the kernels"
#endif
int main(void) { return 0; }
"""


def has_fit_compiler() -> bool:
    """Return whether the system's compiler can build the kernels.

    MSVC cannot. On a Mac, the developer tools are checked first, because without them `cc` opens a window.
    """
    if sys.platform == "win32":
        return False
    compiler = shlex.split(os.environ.get("CC") or sysconfig.get_config_var("CC") or "cc")
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "probe.c").write_text(PROBE)
        commands = [["xcode-select", "-p"]] * (sys.platform == "darwin") + [[*compiler, "probe.c"]]
        try:
            return not any(subprocess.run(command, cwd=folder, capture_output=True).returncode for command in commands)
        except OSError:
            return False


def zig_target() -> str | None:
    """Return the target triple that zig builds for, or None to use the system's compiler.

    Without a target, zig would use every instruction set extension of the build machine's processor.
    """
    if TAG:
        return PLATFORMS[TAG]
    linux = "linux-gnu.2.17" if platform.libc_ver()[0] == "glibc" else "linux-musl"
    system = {"linux": linux, "darwin": "macos.11.0", "win32": "windows-gnu"}.get(sys.platform)
    return f"{PROCESSOR}-{system}" if PROCESSOR and system and not has_fit_compiler() else None


def usable_memory_bytes() -> int:
    """Return the least of the machine's memory, what Linux has available, and a container's limit."""
    if sys.platform == "win32":  # It has no sysconf, so assume a small machine.
        return 3 << 30
    limits = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")]
    with suppress(OSError, IndexError):
        available_kib = Path("/proc/meminfo").read_text().split("MemAvailable:")[1].split()[0]
        limits.append(int(available_kib) << 10)
    for file in MEMORY_LIMIT_FILES:
        with suppress(OSError, ValueError):  # Without a limit, the file says "max".
            limits.append(int(Path(file).read_text()))
    return min(limits)


def compiler_jobs() -> int:
    """Return how many compilers may run at once: one for each core, as far as the memory allows."""
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    return max(1, min(cores, usable_memory_bytes() // BYTES_PER_COMPILER))


def compile_each(compile_source: Callable[[str], str], sources: list[str]) -> list[str]:
    """Compile files side by side, and return their object files.

    Each instruction set is one file, which takes about half a minute. The objects are still linked in the order of
    their sources, so the library does not depend on which finishes first.
    """
    with ThreadPoolExecutor(compiler_jobs()) as pool:
        return list(pool.map(compile_source, sources))


def compile_in_parallel(compiler: Any) -> None:
    """Make a compiler of setuptools, which takes its files in turn, use `compile_each`."""
    compile_serially = compiler.compile

    def compile_sources(sources: list[str], **options: Any) -> list[str]:
        return compile_each(lambda source: compile_serially([source], **options)[0], sources)

    compiler.compile = compile_sources


class Kernels(build_ext):
    """build_ext, with zig in the compiler's place where there is a TARGET."""

    def finalize_options(self) -> None:
        super().finalize_options()
        for extension in self.extensions:  # A source distribution gets its headers from `depends`.
            headers = (path for pattern in extension.depends for path in Path().glob(pattern))
            extension.depends = sorted(path.as_posix() for path in headers)
        if self.distribution.get_name() == "dspark-cpu":  # it has no torch to fall back on
            if not (TAG or PROCESSOR):
                sys.exit(f"dspark-cpu has vector kernels only for x86-64 and ARM, not for {MACHINE}")
            for one in self.extensions:
                one.optional = False

    def get_ext_filename(self, fullname: str) -> str:
        if not TAG:
            return super().get_ext_filename(fullname)
        return os.path.join(*fullname.split(".")) + (".pyd" if TAG.startswith("win") else ".so")

    def build_extensions(self) -> None:
        if TARGET is None:
            compile_in_parallel(self.compiler)
        super().build_extensions()

    def build_extension(self, ext: Extension) -> None:
        if TARGET is None:
            return super().build_extension(ext)
        flags = ["-target", TARGET, "-fPIC", "-s", "-fwrapv", "-DNDEBUG", *ext.extra_compile_args]
        flags += ["-fomit-frame-pointer"] * TARGET.startswith("x86")  # as GCC does: registers are few there
        flags += shlex.split("" if TAG else os.environ.get("CPPFLAGS", ""))
        link_flags = ["-shared", *(f"-l{name}" for name in ext.libraries)]
        library = Path(self.get_ext_fullpath(ext.name))

        def run_zig(arguments: list[str], output: Path) -> str:
            output.parent.mkdir(parents=True, exist_ok=True)
            if subprocess.run([sys.executable, "-m", "ziglang", "cc", *flags, *arguments, "-o", output]).returncode:
                raise CompileError(f"{ZIG} did not build {ext.name}")
            return str(output)

        objects = compile_each(
            lambda source: run_zig(["-c", source], Path(self.build_temp, f"{source}.o")), ext.sources
        )
        run_zig([*objects, *link_flags], library)
        for by_product in library.parent.glob("*.lib"):  # for linking against a DLL
            by_product.unlink()


TAG = os.environ.get("DSPARK_WHEEL_FOR")
if TAG and TAG not in PLATFORMS:
    sys.exit(f"no wheel is built for {TAG}: choose among {', '.join(PLATFORMS)}")
# Windows on ARM names its own processor also to a Python for x86-64, which it emulates.
MACHINE = sysconfig.get_platform().removeprefix("win-") if sys.platform == "win32" else platform.machine()
PROCESSOR = WITH_VECTORS.get(MACHINE) if sys.maxsize > 2**32 else None
TARGET = zig_target()
commands: dict[str, type] = {"build_ext": Kernels}
if TAG:
    from setuptools.command.bdist_wheel import bdist_wheel

    commands["bdist_wheel"] = type("bdist_wheel", (bdist_wheel,), {"get_tag": lambda _: ("py3", "none", TAG)})
setup(cmdclass=commands, setup_requires=[ZIG] if TARGET else [])
