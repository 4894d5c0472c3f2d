"""House rules that a machine can check, over every tracked Python file."""

from __future__ import annotations

import ast
import gc
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent
FOLDERS = ("dspark", "proto", "workers", "spark")
SOURCES = sorted(p for room in FOLDERS for p in (ROOT / room).rglob("*.py"))
ALL = [*SOURCES, *sorted((ROOT / "tests").rglob("*.py"))]
FIRST_RECORDER = ROOT / "tests" / "compatibility" / "record.py"
"""It runs in the first release, whose helpers lie in test files."""
TEST_FILES = sorted(set(ALL) - {*SOURCES, FIRST_RECORDER})
LONGEST_LINE, LONGEST_FUNCTION, MOST_METHODS = 120, 60, 25
FORBIDDEN_IMPORTS = {"pickle", "marshal", "shelve", "dill", "cloudpickle"}
ROOMS = {
    "dspark_proto": set(),
    "dspark": {"dspark_proto", "dspark.models", "dspark.drafters"},
    "dspark.drafters": {"dspark_proto", "dspark", "dspark.models", "dspark.parallel", "dspark.sampling"},
    "dspark.native": {"dspark"},
    "dspark.sampling": {"dspark_proto", "dspark.native"},
    "dspark.models": {"dspark", "dspark.native"},
    "dspark.parallel": {"dspark", "dspark.models"},
    "dspark.training": {"dspark_proto", "dspark", "dspark.models"},
    "dspark_workers": {
        "dspark.drafters",
        "dspark_proto",
        "dspark",
        "dspark.sampling",
        "dspark.models",
        "dspark.parallel",
    },
    "dspark_spark.drafting": {"dspark.drafters", "dspark_proto", "dspark", "dspark.sampling", "dspark.models"},
    "dspark_spark.ranks": {
        "dspark_proto",
        "dspark",
        "dspark.sampling",
        "dspark.models",
        "dspark.parallel",
        "dspark_spark.engine",
    },
    "dspark_spark.monitoring": {"dspark", "dspark_spark.drafting"},
    "dspark_spark.engine": {
        "dspark_spark.monitoring",
        "dspark_proto",
        "dspark",
        "dspark.sampling",
        "dspark.models",
        "dspark_spark.drafting",
    },
    "dspark_spark.http": {"dspark", "dspark_spark.engine", "dspark_spark.monitoring"},
    "dspark_spark.ui": {"dspark.models", "dspark_spark.engine", "dspark_spark.monitoring"},
    "dspark_vllm": {
        "dspark_proto",
        "dspark",
        "dspark.sampling",
        "dspark.models",
        "dspark_spark.drafting",
        "dspark_spark.monitoring",
        "dspark_spark.engine",
    },
    "dspark_spark": {
        "dspark_proto",
        "dspark",
        "dspark.models",
        "dspark_spark.drafting",
        "dspark_spark.engine",
        "dspark.parallel",
        "dspark_spark.ranks",
        "dspark_spark.monitoring",
    },
}
"""What each room may import besides itself. `dspark.app` composes all of them, and `dspark.lab` may import anything."""
OLD_NAMES = {"dspark/cli.py", "dspark/model_check/__main__.py"}
"""Entry points that stay where they were released; each of them is one import."""


PACKAGES = {"dspark", "dspark_proto", "dspark_workers", "dspark_spark", "dspark_vllm"}
INNER = {*ROOMS, "dspark.app", "dspark.lab"}


def room_folder(path: Path) -> str:
    """Where the import root of a source file lies."""
    top = path.relative_to(ROOT).parts[0]
    return "." if top in PACKAGES else top


def name(path: Path) -> str:
    return str(path.relative_to(ROOT))


@cache
def parsed(path: Path) -> ast.Module:
    return ast.parse(path.read_text("utf-8"))


@cache
def nodes_by_kind(tree: ast.AST) -> dict[type, list[ast.AST]]:
    """One walk serves all rules."""
    found = defaultdict(list)
    for node in ast.walk(tree):
        found[type(node)].append(node)
    return found


def nodes(tree: ast.AST, *kinds: type) -> list[ast.AST]:
    return [node for kind in kinds for node in nodes_by_kind(tree)[kind]]


@pytest.fixture(scope="module", autouse=True)
def trees_are_not_collected() -> Iterator[None]:
    """They are a million objects, which the garbage collector would walk again and again, here and in later tests."""
    gc.disable()
    yield
    nodes_by_kind.cache_clear()
    parsed.cache_clear()
    gc.enable()


def holds_for(paths: list[Path]) -> Callable[[Callable[[Path], None]], Callable[[], None]]:
    """Makes one test of a rule for a file, which names every file that breaks it."""

    def one_test(rule: Callable[[Path], None]) -> Callable[[], None]:
        def test() -> None:
            broken = []
            for path in paths:
                try:
                    rule(path)
                except AssertionError as error:
                    broken.append(f"{name(path)}: {error}")
            assert paths
            assert not broken, "\n".join(broken)

        return test

    return one_test


def imports(tree: ast.AST) -> Iterator[str]:
    for node in nodes(tree, ast.Import, ast.ImportFrom):
        if isinstance(node, ast.Import):
            yield from (alias.name.partition(".")[0] for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.level == 0 and node.module:
            yield node.module.partition(".")[0]


@holds_for(ALL)
def test_files_are_tidy(path: Path) -> None:
    text = path.read_text("utf-8")
    lines = text.splitlines()
    assert [i for i, line in enumerate(lines, 1) if len(line) > LONGEST_LINE] == []
    assert [i for i, line in enumerate(lines, 1) if "\t" in line or line != line.rstrip()] == []


@holds_for(SOURCES)
def test_functions_are_short_and_modules_say_what_they_are(path: Path) -> None:
    tree = parsed(path)
    if tree.body:
        assert ast.get_docstring(tree), "a module head says what the module is for"
    functions = nodes(tree, ast.FunctionDef, ast.AsyncFunctionDef)
    long = {f.name: (f.end_lineno or 0) - f.lineno + 1 for f in functions}
    assert {n: size for n, size in long.items() if size > LONGEST_FUNCTION} == {}


def method_counts(trees: dict[str, ast.Module]) -> dict[str, int]:
    """Methods of every class, with those that it inherits from classes of ours. Properties count as attributes."""
    classes = [(file, node) for file, tree in trees.items() for node in nodes(tree, ast.ClassDef)]

    def is_method(node: ast.stmt) -> bool:
        function = isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        return function and not any(ast.unparse(d).endswith(("property", ".setter")) for d in node.decorator_list)

    def methods(file: str, node: ast.ClassDef) -> Counter[str]:
        names = Counter(child.name for child in node.body if is_method(child))
        for base in node.bases:
            base_name = ast.unparse(base).partition("[")[0].rpartition(".")[2]
            parents = [(f, n) for f, n in classes if n.name == base_name and n is not node]
            # A name that the file does not define may be any class of that name: the largest one counts.
            candidates = [methods(f, n) for f, n in [(f, n) for f, n in parents if f == file] or parents]
            names |= max(candidates, key=Counter.total, default=Counter())
        return names

    return {f"{file}: {node.name}": methods(file, node).total() for file, node in classes}


def test_inherited_methods_count_once_and_properties_not_at_all() -> None:
    parent = "class A:\n def f(s): ...\n def g(s): ...\n @property\n def p(s): ..."
    child = "class B(a.A[int]):\n def g(s): ...\n def h(s): ..."
    assert method_counts({"a": ast.parse(parent), "b": ast.parse(child)}) == {"a: A": 2, "b: B": 3}


def test_classes_have_few_methods() -> None:
    counts = method_counts({name(path): parsed(path) for path in SOURCES})
    large = {where: count for where, count in counts.items() if count > MOST_METHODS}
    assert large == {}, "give the class a part that owns some of its state; a parent class does not help"


@holds_for(ALL)
def test_nothing_deserialises_foreign_code(path: Path) -> None:
    tree = parsed(path)
    assert FORBIDDEN_IMPORTS & set(imports(tree)) == set()
    calls = [n.func for n in nodes(tree, ast.Call)]
    assert [c.id for c in calls if isinstance(c, ast.Name) and c.id in ("eval", "exec")] == []
    loads = [c for c in calls if isinstance(c, ast.Attribute) and c.attr == "load"]
    assert [c for c in loads if isinstance(c.value, ast.Name) and c.value.id == "torch"] == []


@holds_for(SOURCES)
def test_no_child_process_imports_from_the_working_directory(path: Path) -> None:
    """Without `-P`, a `typer.py` that lies there would run in place of the library."""
    commands = (ast.unparse(n) for n in nodes(parsed(path), ast.List) if n.elts and type(n.elts[0]) is ast.Attribute)
    assert [command for command in commands if re.match(r"\[sys.executable, (?!'-P')", command)] == []


def room_of(module: str) -> str:
    """The room that a module of ours lies in: a package of a root, or the root itself."""
    root, _, rest = module.partition(".")
    package = f"{root}.{rest.partition('.')[0]}"
    return package if package in INNER else root


def imported(path: Path) -> Iterator[tuple[str, bool]]:
    """Modules of ours that a file imports, and whether it does so before anything runs."""
    tree = parsed(path)
    late = [range(f.lineno, f.end_lineno + 1) for f in nodes(tree, ast.FunctionDef, ast.AsyncFunctionDef)]
    types = {n for i in nodes(tree, ast.If) if "TYPE_CHECKING" in ast.dump(i.test) for n in i.body}
    for node in nodes(tree, ast.Import, ast.ImportFrom):
        at_once = not any(node.lineno in lines for lines in late) and node not in types
        if isinstance(node, ast.ImportFrom) and node.level == 0 and (node.module or "").split(".")[0] in PACKAGES:
            yield from ((f"{node.module}.{alias.name}", at_once) for alias in node.names)
        elif isinstance(node, ast.Import):
            yield from ((alias.name, at_once) for alias in node.names if alias.name.split(".")[0] in PACKAGES)


@holds_for(SOURCES)
def test_rooms_import_what_they_may(path: Path) -> None:
    if name(path) in OLD_NAMES:
        return
    module = ".".join(path.relative_to(ROOT / room_folder(path)).with_suffix("").parts)
    # Examples are programs of strangers: they may import what the protocol's package may.
    own = "dspark_proto" if module.startswith("examples.") else room_of(module)
    used = {(room_of(module), at_once) for module, at_once in imported(path)}
    if own == "dspark.app":  # a command may import the laboratory when it runs
        assert ("dspark.lab", True) not in used
    elif own != "dspark.lab":
        assert {room for room, _ in used} - {own} <= ROOMS[own]
    if own == "dspark_proto":
        assert set(imports(parsed(path))) & {"torch", "numpy"} == set()


@holds_for(TEST_FILES)
def test_no_test_file_is_imported(path: Path) -> None:
    """What two test files share belongs in a module of helpers."""
    modules = [node.module or "" for node in nodes(parsed(path), ast.ImportFrom)]
    modules += [alias.name for node in nodes(parsed(path), ast.Import, ast.ImportFrom) for alias in node.names]
    assert [module for module in modules if module.rpartition(".")[2].startswith("test_")] == []


def test_documents_link_to_files_that_exist() -> None:
    documents = [ROOT / "README.md", ROOT / "proto" / "SPEC.md", *(ROOT / "docs").rglob("*.md")]
    missing = []
    for document in documents:
        for target in re.findall(r"\]\(([^)#\s]+)[^)]*\)", document.read_text("utf-8")):
            if "://" not in target and not (document.parent / target).exists():
                missing.append(f"{name(document)}: {target}")
    assert missing == []
