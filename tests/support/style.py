"""Finds compressed code and docstrings. `python -m tests.support.style [--list] PATH...` counts or lists the places.

`test_tidy.py` refuses fragments and arithmetic on booleans. The other counts only say where to read.
"""

import argparse
import ast
import re
from collections import Counter
from pathlib import Path

FRAGMENT = re.compile(
    r"[a-z_][a-z_0-9]*(, [a-z_0-9]+)*:"
    r"|(Of|In|Into|For|With|Without|Within|From|As|At|By|On|To|Over|Under|After|Before|Behind|Beside|Between|Until"
    r"|Through|Per|Like|Raises|Also|Only|Not|None|True|False|So|And|Or|But|It|They|Those|See)[ ,:]"
)
"""A parameter's name, a preposition, "Raises" and the like continue a sentence that the docstring never began."""


def find_docstrings(nodes):
    """Return the strings that stand alone, which includes those that document constants and fields."""
    values = (node.value for node in nodes if isinstance(node, ast.Expr))
    return [value for value in values if isinstance(value, ast.Constant) and isinstance(value.value, str)]


def find_fragments(nodes):
    return [docstring for docstring in find_docstrings(nodes) if FRAGMENT.match(docstring.value.lstrip())]


def is_boolean(node):
    if isinstance(node, ast.BoolOp):
        return is_boolean(node.values[-1])
    if isinstance(node, ast.UnaryOp):
        return isinstance(node.op, ast.Not)
    if isinstance(node, ast.Call):
        return getattr(node.func, "id", "") in ("bool", "isinstance", "any", "all") or is_boolean(node.func)
    name = getattr(node, "id", "") or getattr(node, "attr", "")
    return isinstance(node, ast.Compare) or name.lstrip("_").startswith(("is_", "has_"))


def find_boolean_arithmetic(nodes):
    """Return sums and products with a truth value. An array of them passes once it is named as the mask it is."""
    found = []
    for node in nodes:
        if isinstance(node, ast.BinOp | ast.AugAssign) and isinstance(node.op, ast.Add | ast.Sub | ast.Mult):
            operands = [node.left, node.right] if isinstance(node, ast.BinOp) else [node.value]
            if any(map(is_boolean, operands)):
                found.append(node)
    return found


def find_tuple_assignments(nodes):
    assignments = (node for node in nodes if isinstance(node, ast.Assign))
    return [one for one in assignments if isinstance(one.targets[0], ast.Tuple) and isinstance(one.value, ast.Tuple)]


def find_assignment_expressions(nodes):
    return [node for node in nodes if isinstance(node, ast.NamedExpr)]


FINDERS = {
    "fragment": find_fragments,
    "boolean arithmetic": find_boolean_arithmetic,
    "tuple assignment": find_tuple_assignments,
    "assignment expression": find_assignment_expressions,
}


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("paths", nargs="+", type=Path)
    parser.add_argument("--list", action="store_true", help="print each place")
    arguments = parser.parse_args()
    counts = Counter()
    for root in arguments.paths:
        for path in sorted(root.rglob("*.py")) if root.is_dir() else [root]:
            text = path.read_text("utf-8")
            lines = text.split("\n")
            nodes = list(ast.walk(ast.parse(text)))
            counts["lines"] += text.count("\n")
            counts["docstrings"] += len(find_docstrings(nodes))
            for kind, find in FINDERS.items():
                for node in find(nodes):
                    counts[kind] += 1
                    if arguments.list:
                        print(f"{path}:{node.lineno}: {kind}: {lines[node.lineno - 1].strip()}")
    print(f"{counts['lines']:,} lines, {counts['docstrings']:,} docstrings")
    for kind in FINDERS:
        print(f"{kind}: {counts[kind]:,} ({1000 * counts[kind] / counts['lines']:.1f} per 1,000 lines)")


if __name__ == "__main__":
    main()
