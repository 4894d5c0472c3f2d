"""Finds and loads the compiled libraries. This is the one place that decides whether C is used.

A library is in this folder, both in an editable install and in a wheel, with one of the interpreter's extension
suffixes. A library with another ABI version (`interface`) is refused, because after an update without a rebuild its
arguments would mean something else. `DSPARK_NATIVE=0` in the environment disables all libraries. Nothing is ever built
here.
"""

import ctypes
import os
from collections.abc import Mapping
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path

from msgspec import Struct

VARIABLE = "DSPARK_NATIVE"
FOLDER = Path(__file__).resolve().parent

Signatures = Mapping[str, tuple[tuple[object, ...], object]]
"""The argument types and the result type of each function, by its name."""


class LibraryError(Exception):
    """No shared object can be used; the message says why."""


class NativeLibrarySpec(Struct, frozen=True):
    """Describes the shared library `_{name}`, whose function `dspark_{name}_interface()` must return `interface`.

    `opener` is `ctypes.CDLL`, which releases the GIL during a call, or `ctypes.PyDLL`, which keeps it.
    """

    name: str
    interface: int
    signatures: Signatures
    opener: type[ctypes.CDLL] = ctypes.CDLL

    def find(self, folder: Path = FOLDER, environment: Mapping[str, str] = os.environ) -> Path:
        """Return the path of the shared object. Raises LibraryError if it is not built, or is disabled."""
        if environment.get(VARIABLE) == "0":
            raise LibraryError(f"{VARIABLE}=0")
        for suffix in EXTENSION_SUFFIXES:
            if (path := folder / f"_{self.name}{suffix}").is_file():
                return path
        raise LibraryError("not built: no C compiler worked when dspark was installed")

    def open(self, path: Path) -> ctypes.CDLL:
        """Load the library and declare its signatures. Raises LibraryError if it does not load or is a stale build."""
        try:
            library = self.opener(str(path))
            for name, (arguments, result) in self.signatures.items():
                function = getattr(library, name)
                function.argtypes = arguments
                function.restype = result
        except (OSError, AttributeError) as error:
            raise LibraryError(f"{path.name} does not load: {error}") from error
        if getattr(library, f"dspark_{self.name}_interface")() != self.interface:
            raise LibraryError(f"{path.name} was built from other sources; install dspark again to rebuild it")
        return library

    def load(self, folder: Path = FOLDER) -> ctypes.CDLL | None:
        """Find and open the library, or return None if it cannot be used."""
        try:
            return self.open(self.find(folder))
        except LibraryError:
            return None
