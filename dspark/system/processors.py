"""Asks the operating system about the CPUs. `process.hardware.topology` derives the number of compute threads."""

import ctypes
import os
import sys
from contextlib import suppress
from ctypes import byref, c_size_t, c_uint32

from dspark_proto.system import c_library

if sys.platform == "win32":
    import winreg

    from dspark_proto.system import win32

    RelationProcessorCore = 0


def allowed_cpus() -> list[int]:
    """Return the logical CPUs that this process may run on. On Windows, only its first group of 64 counts."""
    if sys.platform == "win32":
        process_mask = c_size_t()
        system_mask = c_size_t()
        win32.check(
            win32.kernel32.GetProcessAffinityMask(win32.CURRENT_PROCESS, byref(process_mask), byref(system_mask))
        )
        cpus = [cpu for cpu in range(64) if process_mask.value & (1 << cpu)]
        return cpus or list(range(os.cpu_count() or 1))
    elif sys.platform == "linux":
        return sorted(os.sched_getaffinity(0))
    else:
        return list(range(os.cpu_count() or 1))


def core_records() -> bytes:
    """Return Windows' SYSTEM_LOGICAL_PROCESSOR_INFORMATION_EX for each core, or no bytes on other systems."""
    if sys.platform == "win32":
        query = win32.kernel32.GetLogicalProcessorInformationEx
        size = c_uint32()
        query(RelationProcessorCore, None, byref(size))
        records = ctypes.create_string_buffer(size.value)
        return records.raw if query(RelationProcessorCore, records, byref(size)) else b""
    else:
        return b""


def sysctl(name: str) -> int:
    """Return the value of one of macOS's integer sysctls, or 0 if this system does not have it."""
    return int.from_bytes(_read_sysctl(name), sys.byteorder)


def sysctl_text(name: str) -> str:
    """Return the value of one of macOS's string sysctls, or an empty string if this system does not have it."""
    return _read_sysctl(name).rstrip(b"\0").decode(errors="replace")


def processor_name() -> str:
    """Return the CPU's model name on Windows and macOS, and an empty string elsewhere.

    On those two systems, `platform.processor` gives only the family or "arm".
    """
    if sys.platform == "win32":
        key_path = r"HARDWARE\DESCRIPTION\System\CentralProcessor\0"
        with suppress(OSError), winreg.OpenKey(winreg.HKEY_LOCAL_MACHINE, key_path) as key:
            return str(winreg.QueryValueEx(key, "ProcessorNameString")[0]).strip()
    return sysctl_text("machdep.cpu.brand_string")


def _read_sysctl(name: str) -> bytes:
    sysctlbyname = getattr(c_library(), "sysctlbyname", None)
    if sysctlbyname is None:
        return b""
    value = ctypes.create_string_buffer(256)
    size = c_size_t(len(value))
    if sysctlbyname(name.encode(), value, byref(size), None, c_size_t(0)) != 0:
        return b""
    return value.raw[: size.value]
