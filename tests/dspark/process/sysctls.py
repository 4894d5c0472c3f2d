"""A mock of macOS's `sysctlbyname`."""

import struct
from types import SimpleNamespace

from dspark import system


def mock_sysctls(monkeypatch, values):
    """Make the C library answer with these integers and strings, and fail for any other name."""

    def sysctlbyname(name, buffer, size, *_new_value):
        value = values.get(name.decode())
        if value is None:
            return -1
        encoded = f"{value}\0".encode() if isinstance(value, str) else struct.pack("I", value)
        buffer.raw = encoded
        size._obj.value = len(encoded)
        return 0

    monkeypatch.setattr(system.processors, "c_library", lambda: SimpleNamespace(sysctlbyname=sysctlbyname))
