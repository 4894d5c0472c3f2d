"""House rules that a machine can check, over every tracked Python file and the includes of the kernels."""

import ast
import gc
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

from tests.support import style

ROOT = Path(__file__).resolve().parents[2]
FOLDERS = ("dspark", "proto", "workers", "spark")
SOURCES = sorted(p for room in FOLDERS for p in (ROOT / room).rglob("*.py"))
ALL = [*SOURCES, *sorted((ROOT / "tests").rglob("*.py"))]
TEST_FILES = sorted(set(ALL) - set(SOURCES))
LONGEST_LINE = 120
MAX_METHODS = 25
FORBIDDEN_IMPORTS = {"pickle", "marshal", "shelve", "dill", "cloudpickle"}
ARCHITECTURE = ROOT / "docs" / "internals" / "architecture.md"
KERNELS = ROOT / "dspark" / "native" / "step"
KERNEL_SOURCES = sorted(KERNELS.rglob("*.[ch]"))
OLD_NAMES = {"dspark/speculative.py", "dspark/models/outline.py"}
"""Names that stay where they were released; each of them is one import."""
PACKAGES = {"dspark", "dspark_proto", "dspark_workers", "dspark_spark", "dspark_vllm"}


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
def test_modules_say_what_they_are(path: Path) -> None:
    tree = parsed(path)
    if tree.body:
        assert ast.get_docstring(tree), "a module head says what the module is for"


@holds_for(SOURCES)
def test_docstrings_open_by_saying_what_the_thing_is_or_does(path: Path) -> None:
    assert [node.lineno for node in style.find_fragments(nodes(parsed(path), ast.Expr))] == []


@holds_for(SOURCES)
def test_nothing_computes_with_booleans(path: Path) -> None:
    assert [node.lineno for node in style.find_boolean_arithmetic(nodes(parsed(path), ast.BinOp, ast.AugAssign))] == []


@pytest.mark.parametrize(
    ("find", "compressed", "plain"),
    [
        (style.find_fragments, '"machine: its options."', '"Download a drafter."'),
        (style.find_fragments, '"Of the host."', '"Offload a layer."'),
        (style.find_boolean_arithmetic, "workers * (shortlist is None)", "workers * (count or 1)"),
        (style.find_boolean_arithmetic, "misses += not hit", "misses += 1"),
    ],
)
def test_compressed_code_is_found(find, compressed: str, plain: str) -> None:
    assert find(ast.walk(ast.parse(compressed)))
    assert not find(ast.walk(ast.parse(plain)))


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
    large = {where: count for where, count in counts.items() if count > MAX_METHODS}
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
def test_a_misspelt_home_folder_raises_no_runtime_error(path: Path) -> None:
    methods = re.findall(r"(?<!os\.path)\.expanduser\b", path.read_text("utf-8"))
    assert path.name == "user_folders.py" or methods == [], "use `expand_home`"


@holds_for(SOURCES)
def test_no_child_process_imports_from_the_working_directory(path: Path) -> None:
    """Without `-P`, a `typer.py` that lies there would run in place of the library."""
    commands = (ast.unparse(n) for n in nodes(parsed(path), ast.List) if n.elts and type(n.elts[0]) is ast.Attribute)
    assert [command for command in commands if re.match(r"\[sys.executable, (?!'-P')", command)] == []


@cache
def layers(document: Path = ARCHITECTURE) -> dict[str, dict[str, int]]:
    """The drawings of the manual: for all packages ("") and for some of them, the height of each part."""
    found = {}
    for package, drawing in re.findall(r"```layers ?(\S*)\n(.*?)```", document.read_text("utf-8"), re.DOTALL):
        rows = [line.partition("#")[0].split() for line in reversed(drawing.splitlines())]
        found[package] = {part: height for height, row in enumerate(rows) for part in row}
    return found


def place(module: str, package: str) -> tuple[str, int] | None:
    """The part of a package's drawing that a module lies in, and its height. None for a module outside the package."""
    prefix = package and f"{package}."
    if not module.startswith(prefix) or module.removeprefix(prefix) in ("__init__", "dspark.__init__"):
        return None
    inner = f"{module.removeprefix(prefix)}."
    parts = [part for part in layers()[package] if inner.startswith(f"{part}.")]
    assert parts, f"{module} is missing in the layers of {package or 'all packages'} in {name(ARCHITECTURE)}"
    return (part := max(parts, key=len)), layers()[package][part]


def goes_down(module: str, used: str) -> bool:
    places = ((place(module, package), place(used, package)) for package in layers())
    return all(own[0] == other[0] or own[1] > other[1] for own, other in places if own and other)


def imported(path: Path) -> Iterator[str]:
    """What a file imports of ours, also in a function or only for its types."""
    for node in nodes(parsed(path), ast.Import, ast.ImportFrom):
        start = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
        names = (start + alias.name for alias in node.names if alias.name != "__version__")
        yield from (used for used in names if used.partition(".")[0] in PACKAGES)


@pytest.mark.parametrize(
    ("module", "used"),
    [
        ("dspark.app.cli", "dspark.bench.runner"),
        ("dspark.app.serving.unused_gpu", "dspark.app.launcher.gpus"),
        ("dspark.app.serving.model_setup", "dspark.app.pairing.borrowing"),
        ("dspark_workers.server", "dspark_spark.build"),
        ("dspark.models.files.gguf_source", "dspark.models.engines.register"),
        ("dspark.models.engines.packed.target", "dspark.models.engines.on_torch.decoder"),
        ("dspark_spark.chat.reasoning", "dspark_spark.http.reply"),
    ],
)
def test_an_import_upwards_or_sideways_is_found(module: str, used: str) -> None:
    assert not goes_down(module, used)


@holds_for(SOURCES)
def test_imports_go_down_the_layers_of_the_manual(path: Path) -> None:
    if name(path) in OLD_NAMES:
        assert sum(isinstance(node, ast.ImportFrom) for node in parsed(path).body) == 1
        return
    # Examples are programs of strangers: they may import what the protocol's package may.
    module = re.sub(
        r"^examples", "dspark_proto", ".".join(path.relative_to(ROOT / room_folder(path)).with_suffix("").parts)
    )
    assert [used for used in imported(path) if not goes_down(module, used)] == []
    if module.startswith("dspark_proto"):
        assert set(imports(parsed(path))) & {"torch", "numpy"} == set()


@holds_for(SOURCES)
def test_the_product_imports_nothing_of_the_laboratory(path: Path) -> None:
    assert "tests" not in set(imports(parsed(path)))


def kernel_includes(path: Path) -> list[Path]:
    """Return the files of the kernels that a C file includes."""
    names = re.findall(r'^#include "(.+)"', path.read_text("utf-8"), re.MULTILINE)
    included = [(path.parent / one).resolve() for one in names]
    return [one for one in included if one.is_relative_to(KERNELS)]


def include_goes_down(path: Path, included: Path) -> bool:
    heights = layers(KERNELS / "README.md")["step"]
    part, included_part = (one.relative_to(KERNELS).parts[0] for one in (path, included))
    assert {part, included_part} <= set(heights), "a part is missing in the layers of the kernels' README"
    return part == included_part or heights[part] > heights[included_part]


@pytest.mark.parametrize("included", ["layers/moe.h", "simd/simd.h"])
def test_an_include_upwards_or_sideways_is_found(included: str) -> None:
    assert not include_goes_down(KERNELS / "threads" / "work_stealing.h", KERNELS / included)


@holds_for(KERNEL_SOURCES)
def test_includes_go_down_the_layers_of_the_kernels(path: Path) -> None:
    assert [name(one) for one in kernel_includes(path) if not include_goes_down(path, one)] == []


def test_includes_form_no_cycle() -> None:
    """Guards would hide one within a folder. `prepare` raises CycleError."""
    TopologicalSorter({path: kernel_includes(path) for path in KERNEL_SOURCES}).prepare()


@holds_for(TEST_FILES)
def test_no_test_file_is_imported(path: Path) -> None:
    """What two test files share belongs in a module of helpers."""
    modules = [node.module or "" for node in nodes(parsed(path), ast.ImportFrom)]
    modules += [alias.name for node in nodes(parsed(path), ast.Import, ast.ImportFrom) for alias in node.names]
    assert [module for module in modules if module.rpartition(".")[2].startswith("test_")] == []


def test_documents_link_to_files_that_exist() -> None:
    documents = [ROOT / "README.md", KERNELS / "README.md", ROOT / "proto" / "SPEC.md", *(ROOT / "docs").rglob("*.md")]
    missing = []
    for document in documents:
        for target in re.findall(r"\]\(([^)#\s]+)[^)]*\)", document.read_text("utf-8")):
            if "://" not in target and not (document.parent / target).exists():
                missing.append(f"{name(document)}: {target}")
    assert missing == []
