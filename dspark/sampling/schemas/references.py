"""Resolves the references of a schema document, within that document. Nothing is ever fetched."""

from collections import defaultdict
from collections.abc import Iterator
from typing import Any, NamedTuple
from urllib.parse import unquote, urljoin

from dspark.sampling.schemas.source import SCHEMAS_BY_NAME

Path = tuple[str | int, ...]
"""The keys and indices that lead from the document's root to a subschema or keyword."""
REFERENCE_KEYWORDS = ("$ref", "$dynamicRef", "$recursiveRef")


def dotted(path: Path) -> str:
    """Format a path for messages, as in `.properties.tags.anyOf[0]`."""
    return "".join(f"[{step}]" if isinstance(step, int) else f".{step}" for step in path)


class Subschema(NamedTuple):
    """A schema, and its place in the document."""

    path: Path
    schema: Any


class References:
    """An index of a document's ids and anchors.

    A *resource* is the root, or a subschema with an `$id`. By JSON Schema, a reference is relative to the resource
    around it. But generators often nest schemas without adjusting their references. So a reference that has no target
    by that rule is also tried as a pointer from the root, or as the only id or anchor with its name.
    """

    def __init__(self, root: object) -> None:
        self._root = Subschema((), root)
        self._resources: dict[Path, tuple[str, Subschema]] = {(): ("", self._root)}
        """The URI and the subschema of each resource, by its path."""
        self._by_uri: dict[str, list[Subschema]] = defaultdict(list)
        self._by_file_name: dict[str, list[Subschema]] = defaultdict(list)
        self._by_anchor: dict[str, list[Subschema]] = defaultdict(list)
        self._by_dynamic_anchor: dict[str, list[Subschema]] = defaultdict(list)
        """The subschemas by their `$dynamicAnchor`. A `$recursiveAnchor` counts as the name ""."""
        for subschema in _list_subschemas((), root):
            self._add(subschema)

    def resolve(self, keyword_path: Path, reference: str) -> Subschema | None:
        """Return the target of the reference at `keyword_path`, or None if the document lacks it.

        Raises ValueError if the reference could mean different schemas.
        """
        address, _, fragment = reference.partition("#")
        fragment = unquote(fragment)
        if keyword_path[-1] != "$ref":
            # This raises if the candidates differ, since the target then depends on the way by which a value gets here.
            _unambiguous_target(self._by_dynamic_anchor[fragment], keyword_path)
        base_uri, enclosing = self._resource_around(keyword_path)
        resource: Subschema | None = enclosing
        if address:
            candidates = self._by_uri[urljoin(base_uri, address)] or self._by_file_name[address]
            resource = _unambiguous_target(candidates, keyword_path)
        if resource is None:
            return None
        if not fragment or fragment.startswith("/"):  # a JSON pointer
            target = _follow_pointer(resource, fragment)
            return target if target or address else _follow_pointer(self._root, fragment)
        anchored = self._by_anchor[fragment]
        in_resource = [subschema for subschema in anchored if self._resource_around(subschema.path)[1] is resource]
        return _unambiguous_target(in_resource if in_resource or address else anchored, keyword_path)

    def _add(self, subschema: Subschema) -> None:
        path, schema = subschema
        identifier = schema.get("$id", schema.get("id"))
        address, _, anchor = identifier.partition("#") if isinstance(identifier, str) else ("", "", "")
        if address:
            uri = urljoin(self._resource_around(path)[0], address)
            self._resources[path] = (uri, subschema)
            self._by_uri[uri].append(subschema)
            self._by_file_name[uri.rpartition("/")[2]].append(subschema)
        dynamic_anchor = "" if schema.get("$recursiveAnchor") is True else schema.get("$dynamicAnchor")
        if isinstance(dynamic_anchor, str):
            self._by_dynamic_anchor[dynamic_anchor].append(subschema)
        for name in (anchor, schema.get("$anchor"), dynamic_anchor):
            if name and isinstance(name, str):
                self._by_anchor[name].append(subschema)

    def _resource_around(self, path: Path) -> tuple[str, Subschema]:
        """Return the URI and the subschema of the innermost resource that contains `path`."""
        while path not in self._resources:
            path = path[:-1]
        return self._resources[path]


def _unambiguous_target(candidates: list[Subschema], keyword_path: Path) -> Subschema | None:
    """Return the first candidate. Generators repeat a type with its id, so only candidates that differ are an error."""
    for other in candidates[1:]:
        if other.schema != candidates[0].schema:
            places = " and ".join(dotted(candidate.path)[1:] or "the root" for candidate in (candidates[0], other))
            raise ValueError(f"{dotted(keyword_path)[1:]} is ambiguous between {places}: rename one of them")
    return candidates[0] if candidates else None


def _follow_pointer(start: Subschema, pointer: str) -> Subschema | None:
    path, schema = start
    for text in pointer.split("/")[1:]:
        step = text.replace("~1", "/").replace("~0", "~")
        if isinstance(schema, list) and step.isdecimal() and int(step) < len(schema):
            path = (*path, int(step))
            schema = schema[int(step)]
        elif isinstance(schema, dict) and step in schema:
            path = (*path, step)
            schema = schema[step]
        else:
            return None
    return Subschema(path, schema)


def _list_subschemas(path: Path, value: object) -> Iterator[Subschema]:
    """Yield each object that may be a schema, before those within it. Unknown keywords may hold schemas too."""
    if isinstance(value, list):
        for index, item in enumerate(value):
            yield from _list_subschemas((*path, index), item)
    elif isinstance(value, dict):
        yield Subschema(path, value)
        for keyword, inner in value.items():
            if keyword in SCHEMAS_BY_NAME and isinstance(inner, dict):
                for name, schema in inner.items():
                    yield from _list_subschemas((*path, keyword, name), schema)
            elif keyword not in ("const", "enum"):
                yield from _list_subschemas((*path, keyword), inner)
