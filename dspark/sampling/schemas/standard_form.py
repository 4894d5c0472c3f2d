"""Rewrites a client's JSON schema as a draft 2020-12 document, for validating the model's finished output.

The grammar that constrains decoding cannot enforce every keyword, so a validator checks the rest afterwards. The two
must read the schema alike.

Other dialects are translated, and every reference points into the document's own `$defs`. So the validator sees no id
and no address. A keyword that cannot be read is dropped, and so is any keyword that might then reject a valid value.
"""

from typing import Any

from dspark.sampling.schemas import validator_library
from dspark.sampling.schemas.parts import read_keywords
from dspark.sampling.schemas.references import REFERENCE_KEYWORDS, Path, References
from dspark.sampling.schemas.source import SCHEMAS_BY_NAME, SUBSCHEMA_KEYWORDS
from dspark.sampling.schemas.terminals import FORMATS

_NON_MONOTONIC_KEYWORDS = ("not", "if", "oneOf", "maxContains", "unevaluatedItems", "unevaluatedProperties")
"""The keywords that can reject more values once a keyword within or beside them has been dropped."""


class StandardForm:
    """`document` is the rewritten schema, and `dropped` lists the paths of the keywords that it lacks.

    Raises ValueError for an ambiguous reference.
    """

    def __init__(self, root: object) -> None:
        self.dropped: list[Path] = []
        self._references = References(root)
        self._definition_names: dict[Path, str] = {}
        """The name in `$defs` of each subschema that a reference points to."""
        self._uncopied_targets: list[tuple[Path, object]] = []
        self._targets_by_reference: dict[Path, Path] = {}
        self._copies: list[tuple[Path, dict[str, Any]]] = []
        root_copy = self._copy((), root)
        definitions = {}
        while self._uncopied_targets:
            path, schema = self._uncopied_targets.pop()
            definitions[self._definition_names[path]] = self._copy(path, schema)
        if self.dropped:
            self._drop_dependent_keywords()
        self.document = {"allOf": [root_copy], "$defs": definitions}

    def _copy(self, path: Path, schema: object) -> object:
        """Return the rewritten subschema at `path`."""
        if isinstance(schema, bool):
            return schema
        if not isinstance(schema, dict):
            self.dropped.append(path)
            return True
        keywords, malformed = read_keywords(schema)
        self.dropped += [(*path, keyword) for keyword in malformed]
        self._drop_unreadable_patterns(path, keywords)
        copy = {keyword: self._copy_value((*path, keyword), value) for keyword, value in keywords.items()}
        for keyword in REFERENCE_KEYWORDS:
            if keyword in copy:
                copy.setdefault("allOf", []).append(self._copy_reference((*path, keyword), copy.pop(keyword)))
        if "format" in copy:  # only the formats that a grammar knows are validated
            copy.setdefault("allOf", []).append(_format_condition(copy.pop("format")))
        self._copies.append((path, copy))
        result = _without_empty_lists(copy)
        return {"anyOf": [result, {"type": "null"}]} if schema.get("nullable") is True else result

    def _copy_value(self, path: Path, value: Any) -> Any:
        keyword = path[-1]
        if keyword in ("type", "required"):
            return list(dict.fromkeys(value))
        if keyword == "dependentRequired":
            return {name: list(dict.fromkeys(names)) for name, names in value.items()}
        if keyword in SCHEMAS_BY_NAME:
            return {name: self._copy((*path, name), schema) for name, schema in value.items()}
        if keyword not in SUBSCHEMA_KEYWORDS:
            return value
        if isinstance(value, list):
            return [self._copy((*path, index), schema) for index, schema in enumerate(value)]
        return self._copy(path, value)

    def _copy_reference(self, keyword_path: Path, reference: str) -> object:
        """Return a `$ref` into `$defs` in place of this reference, or True (any value) if it has no target."""
        target = self._references.resolve(keyword_path, reference)
        if target is None:
            self.dropped.append(keyword_path)
            return True
        self._targets_by_reference[keyword_path] = target.path
        if target.path not in self._definition_names:
            self._definition_names[target.path] = str(len(self._definition_names))
            self._uncopied_targets.append(target)
        return {"$ref": f"#/$defs/{self._definition_names[target.path]}"}

    def _drop_unreadable_patterns(self, path: Path, keywords: dict[str, Any]) -> None:
        if "pattern" in keywords and not validator_library.reads_pattern(keywords["pattern"]):
            del keywords["pattern"]
            self.dropped.append((*path, "pattern"))
        if not all(map(validator_library.reads_pattern, keywords.get("patternProperties", ()))):
            del keywords["patternProperties"]
            keywords.pop("additionalProperties", None)  # it would apply to the keys that match a pattern too
            self.dropped.append((*path, "patternProperties"))

    def _drop_dependent_keywords(self) -> None:
        """Drop the non-monotonic keywords whose verdict depends on a dropped keyword."""
        weakened = self._list_weakened_paths()
        for path, copy in self._copies:
            for keyword in filter(copy.__contains__, _NON_MONOTONIC_KEYWORDS):
                # `not`, `if` and `oneOf` depend on their own subschemas, and the others on the whole schema at `path`.
                scope = (*path, keyword) if keyword in SUBSCHEMA_KEYWORDS and "unevaluated" not in keyword else path
                if scope in weakened:
                    self.dropped.append((*path, keyword))
                    value = copy.pop(keyword)
                    if keyword == "oneOf":
                        copy.setdefault("allOf", []).append({"anyOf": value})

    def _list_weakened_paths(self) -> set[Path]:
        """Return the paths that contain a dropped keyword, or a reference that leads to a dropped keyword."""
        weakened: set[Path] = set()
        new_paths = self.dropped
        while new_paths:
            weakened.update(path[:length] for path in new_paths for length in range(len(path) + 1))
            references = self._targets_by_reference.items()
            new_paths = [
                reference for reference, target in references if target in weakened and reference not in weakened
            ]
        return weakened


def _format_condition(name: str) -> dict[str, Any]:
    """Return the keywords of a format. The grammar's `maxLength` only keeps a model from writing for ever."""
    return {keyword: value for keyword, value in FORMATS.get(name, {}).items() if keyword != "maxLength"}


def _without_empty_lists(schema: dict[str, Any]) -> object:
    """Remove the empty lists that JSON Schema forbids. With no type or no branch, no value fits."""
    for keyword in ("allOf", "prefixItems"):
        if schema.get(keyword) == []:
            del schema[keyword]
    return False if [] in (schema.get("type"), schema.get("anyOf"), schema.get("oneOf")) else schema
