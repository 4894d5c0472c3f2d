"""No modules of ours import each other in a circle. Imports inside functions and under TYPE_CHECKING count."""

import ast
import tomllib
from graphlib import CycleError, TopologicalSorter
from importlib.util import resolve_name
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]


def sources():
    """The text of every module by its name; a package is named `package.__init__`. Compiled modules are empty."""
    packages = [ROOT / "dspark", *(p for room in ("proto", "workers", "spark") for p in (ROOT / room).glob("dspark_*"))]
    compiled = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["tool"]["setuptools"]["ext-modules"]
    return {module["name"]: "" for module in compiled} | {
        ".".join(path.relative_to(package.parent).with_suffix("").parts): path.read_text("utf-8")
        for package in packages
        for path in sorted(package.rglob("*.py"))
    }


def imported(module, text, known):
    """The modules that a text names. `from package import module` needs the module, and nothing of the package."""
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.Import):
            choices = [[alias.name] for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            base = resolve_name("." * node.level + (node.module or ""), module.rpartition(".")[0])
            choices = [[f"{base}.{alias.name}", base] for alias in node.names]
        else:
            continue
        for names in choices:
            yield from [found for name in names for found in (name, f"{name}.__init__") if found in known][:1]


def circles(texts):
    graph = {module: sorted(set(imported(module, text, texts))) for module, text in texts.items()}
    found = []
    while True:
        try:
            TopologicalSorter(graph).prepare()
        except CycleError as error:
            circle = error.args[1][::-1]
            found.append(" -> ".join(circle))
            graph[circle[0]].remove(circle[1])
        else:
            return found


@pytest.mark.system
def test_no_modules_import_each_other_in_a_circle():
    planted = {
        "p.__init__": "from . import a",
        "p.a": "def late():\n from p.b import B",
        "p.b": "if TYPE_CHECKING:\n from . import a",
    }
    assert circles(planted) == ["p.a -> p.b -> p.a"]
    found = circles(sources())
    assert found == [], "move what both need into a module below them"
