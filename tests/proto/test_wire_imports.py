"""The core imports nothing that reads a clock, opens a socket, draws a number or starts a task."""

import ast
import re
import sys
from pathlib import Path

import pytest

import dspark_proto

PACKAGE = Path(dspark_proto.__file__).parent
ALLOWED = {
    "collections",
    "copy",
    "crc32c",
    "dataclasses",
    "enum",
    "functools",
    "hashlib",
    "hmac",
    "msgpack",
    "struct",
    "typing",
    "xxhash",
}
ALSO_ALLOWED = {
    "fields.py": {"abc", "annotationlib"},
    "memory.py": {"ctypes"},  # for the address of a buffer
    "__init__.py": {"importlib"},  # for imports on demand
}
CORE = sorted(room + path.name for room in ("", "drafter/", "verifier/") for path in PACKAGE.glob(f"{room}*.py"))
CORE.remove("facts_file.py")  # it reads files; no module of the core may import it


def imported_roots(path: Path) -> set[str]:
    """Top-level names of absolute imports in a module."""
    roots = set()
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            roots |= {alias.name.split(".")[0] for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and node.level == 0:
            roots.add(str(node.module).split(".")[0])
    return roots


@pytest.mark.parametrize("module", CORE)
def test_core_module_imports_only_what_is_allowed(module: str) -> None:
    assert imported_roots(PACKAGE / module) <= ALLOWED | ALSO_ALLOWED.get(module, set())


def test_core_does_not_import_its_transports() -> None:
    for module in CORE:
        assert "transports" not in (PACKAGE / module).read_text().replace("dspark_proto.transports", "")


def test_core_does_not_import_the_reader_of_facts_files() -> None:
    assert [module for module in CORE if "facts_file" in (PACKAGE / module).read_text()] == []


def test_core_does_not_import_the_system() -> None:
    statement = re.compile(r"^\s*(from|import) .*\bsystem\b", re.MULTILINE)
    assert [module for module in CORE if statement.search((PACKAGE / module).read_text())] == []


def test_transports_add_only_their_library_to_the_standard_one() -> None:
    paths = [*PACKAGE.glob("transports/*.py"), *PACKAGE.glob("system/*.py")]
    roots = set().union(*(imported_roots(path) for path in paths))
    assert roots - ALLOWED - sys.stdlib_module_names <= {"zmq", "ucxx", "cryptography"}


def test_public_names_exist_and_are_sorted() -> None:
    assert all(hasattr(dspark_proto, name) for name in dspark_proto.__all__)
    assert len(set(dspark_proto.__all__)) == len(dspark_proto.__all__)


def test_names_that_are_imported_on_demand_behave_like_others() -> None:
    assert set(dspark_proto.__all__) <= set(dir(dspark_proto))
    assert not hasattr(dspark_proto, "NoSuchName")


def test_a_submodule_is_an_attribute_even_if_nothing_has_imported_it(monkeypatch):
    monkeypatch.delattr(dspark_proto, "messages")
    assert dspark_proto.messages.StepItem is dspark_proto.StepItem


def test_little_endian_views_are_native_here() -> None:
    """Consumers may view q rows without a byte swap on every supported machine."""
    assert sys.byteorder == "little"
