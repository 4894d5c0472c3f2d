"""Decides whether a tool's arguments can be written as separate XML parameters, or must be wrapped in one JSON object.

XML has no quotes and no escapes, and its parser knows nothing of a parameter but its name. So it cannot express every
schema. The arguments of such a tool are written as one object, which is the value of the only parameter `arguments`:

    <parameter=arguments>
    {"kind": "zip", "value": "12345"}
    </parameter>

Inside that object everything is enforced as in a call in JSON, and the parser hands the object alone to the client.
The grammar and the parser both follow the one decision that is made here. The prompt does not depend on it.

`Schema.notation` is a string for the syntaxes that are not XML, and `Tags` for XML. *Kinds* are JSON types, and a
string's *competing* kinds are those as which the parser might misread it. A *branch* is one alternative of a union.
"""

from copy import replace
from functools import lru_cache

from dspark.sampling.schemas import terminals, xml_values
from dspark.sampling.schemas.any_value import allows_any_value
from dspark.sampling.schemas.raw_strings import raw_string, text_between_tags
from dspark.sampling.schemas.references import Path
from dspark.sampling.schemas.shapes import ArrayShape, ObjectShape, ScalarShape, ShapeGraph, ShapeUnion, read_shapes
from dspark.sampling.schemas.source import Schema
from dspark.sampling.schemas.string_ends import end_finders
from dspark.sampling.schemas.xml_values import ALL_KINDS, WRAPPED, ParameterKinds


@lru_cache(maxsize=256)
def parameter_kinds(schema: Schema) -> ParameterKinds:
    """Return the types of a tool's parameters. The schema must have been compiled already, which bounds this work."""
    return choose_parameters(schema, read_shapes(schema)[0])


def choose_parameters(schema: Schema, shapes: ShapeGraph) -> ParameterKinds:
    """Return the types of the parameters that the schema names, or `WRAPPED` if XML cannot express them.

    Calls that would break are wrapped. Calls that are merely enforced less than in JSON are wrapped only if the
    notation `replaces_json`. Nested elements are never wrapped.
    """
    kinds = xml_values.kinds_of_parameters(shapes)
    if isinstance(schema.notation, str):
        return kinds
    if schema.notation.item_key:  # values are nested elements
        return replace(kinds, elements=xml_values.ElementType(shapes, frozenset({shapes.root})))
    for branch in xml_values.branches_of(shapes):
        check = _BranchCheck(schema, shapes, kinds, branch)
        if check.breaks_calls() or (schema.replaces_json and check.is_weaker_than_json()):
            return WRAPPED
    return kinds


def may_break_schema(schema: Schema, shapes: ShapeGraph) -> bool:
    """Return whether the parser may turn a call in an XML notation into arguments that break the schema."""
    if isinstance(schema.notation, str):
        return False
    if schema.notation.item_key:
        return True  # nested elements have no JSON that could wrap them
    if schema.replaces_json:
        return False
    kinds = xml_values.kinds_of_parameters(shapes)
    branches = xml_values.branches_of(shapes)
    return any(_BranchCheck(schema, shapes, kinds, branch).is_weaker_than_json() for branch in branches)


class _BranchCheck:
    """Examines one of the objects that a tool's arguments may be, as if each of its properties were a parameter."""

    def __init__(self, schema: Schema, shapes: ShapeGraph, kinds: ParameterKinds, branch: ObjectShape) -> None:
        assert not isinstance(schema.notation, str)
        self._schema = schema
        self._tags = schema.notation
        self._shapes = shapes
        self._kinds = kinds
        self._branch = branch
        self._names = [name for name, node in branch.listed.items() if node in shapes.possible]
        self._parameters = [(branch.listed[name], kinds.of(name)) for name in self._names]
        """The node of each parameter's value, with the kinds that the parser allows for that parameter."""
        self._parameters += [(node, kinds.others) for _, node in shapes.unlisted(branch)]

    def breaks_calls(self) -> bool:
        """Return whether a name or an enum's string would end its tag early, or some value cannot be written at all."""
        if any(_ends_early(name, self._tags.key_end) for name in self._names):
            return True
        for node, kinds in self._parameters:
            leaves = list(self._shapes.leaves(node))
            if not all(self._is_read_whole(text) for leaf in leaves for text in _listed_strings(leaf)):
                return True
            strings = [leaf for leaf in leaves if isinstance(leaf, ScalarShape) and _is_only_strings(leaf)]
            competing = self._competing_kinds(kinds)
            if len(strings) == len(leaves) and not any(self._has_text(string, competing) for string in strings):
                return True
        return False

    def _is_read_whole(self, text: str) -> bool:
        """Return whether the parser reads all of `text` as the string, and finds no end within it."""
        return end_finders(self._tags).from_start.split(f"{text}{self._tags.value_end}\n")[0] == text

    def is_weaker_than_json(self) -> bool:
        """Return whether JSON would enforce more, or allow values that the schema asks for and XML cannot spell."""
        if self._shapes.unlisted(self._branch) and (self._branch.key_rules or self._misreads_unlisted_names()):
            return True
        return not all(self._can_express_value(node, kinds) for node, kinds in self._parameters)

    def _misreads_unlisted_names(self) -> bool:
        """Return whether another branch of the union gives other types to a name that this branch does not list."""
        if self._tags.typed_starts:
            return False
        listed_elsewhere = (kinds for name, kinds in self._kinds.listed.items() if name not in self._branch.listed)
        return any(kinds != self._kinds.others for kinds in listed_elsewhere)

    def _can_express_value(self, node: ShapeUnion, kinds: frozenset[str]) -> bool:
        """Return whether XML can express a value that the parser reads as one of `kinds`."""
        unions = self._shapes.unions(node)
        scalars = [leaf for leaf in self._shapes.leaves(node) if isinstance(leaf, ScalarShape)]
        competing = self._competing_kinds(kinds)
        if allows_any_value(self._shapes, node):
            competing = frozenset()  # whatever the parser makes of a text is allowed
        elif not self._tells_types_apart(xml_values.kinds_of_nodes(self._shapes, [node]), kinds, scalars):
            return False
        unenforced_in_json = {path for union in unions for path in union.unenforced}
        return all(self._can_express_strings(scalar, competing, unenforced_in_json) for scalar in scalars)

    def _tells_types_apart(
        self, value_kinds: frozenset[str], kinds: frozenset[str], scalars: list[ScalarShape]
    ) -> bool:
        """Return whether each of a value's types can be written, and is not read as another one of `kinds`."""
        spelled_kinds = {kind for _, read_as in self._tags.starts(kinds) for kind in read_as}
        if not value_kinds <= spelled_kinds:
            return False
        competing = self._competing_kinds(kinds)
        if "string" not in value_kinds or not competing:
            return True
        # If all types are allowed, a string may be any text, and may then be read as a value that the schema forbids.
        if competing | {"string"} == ALL_KINDS:
            return False
        # The lexer would stay in the string, and never reach a number with `multipleOf`, which is a separate lexeme.
        if any(map(xml_values.has_multiple_of, scalars)):
            return False
        # A type from another branch would take texts that this branch needs as strings.
        return competing <= value_kinds

    def _can_express_strings(
        self, scalar: ScalarShape, competing: frozenset[str], unenforced_in_json: set[Path]
    ) -> bool:
        """Return whether a scalar's keywords are enforced, and whether the strings that they ask for stay strings."""
        if scalar.conditions is None:
            return all(xml_values.stays_string(text, competing | {"string"}) for text in _listed_strings(scalar))
        string = raw_string(self._schema, scalar, text_between_tags(self._tags))
        if not unenforced_in_json.issuperset(string.unenforced):
            return False
        if not string.patterns:
            return True
        # Nearly every pattern of an optional string matches the word for null, and can do without it.
        competing -= {"null"}
        return not competing or _is_empty(f"{string.terminal} & ({_lookalike_terminal(competing)})")

    def _competing_kinds(self, kinds: frozenset[str]) -> frozenset[str]:
        """Return the types as which the parser might read a string's text. There are none if the tags state types."""
        read_as = next((read_as for _, read_as in self._tags.starts(kinds) if "string" in read_as), kinds)
        return read_as - {"string"}

    def _has_text(self, string: ScalarShape, competing: frozenset[str]) -> bool:
        """Return whether the parser reads at least one of a string's texts as a string."""
        if string.conditions is None:
            return any(xml_values.stays_string(text, competing | {"string"}) for text in _listed_strings(string))
        if not string.conditions or not competing or competing | {"string"} == ALL_KINDS:
            return True
        terminal = raw_string(self._schema, string, text_between_tags(self._tags)).terminal
        return not _is_empty(f"{terminal} & ~({_lookalike_terminal(competing)})")


def _ends_early(text: str, end: str) -> bool:
    """Return whether the parser finds the tag `end` before the end of `text`."""
    return (text + end).index(end) < len(text)


def _is_only_strings(scalar: ScalarShape) -> bool:
    return set(xml_values.kinds_of(scalar)) == {"string"}


def _listed_strings(leaf: ScalarShape | ArrayShape | ObjectShape) -> list[str]:
    values = leaf.values if isinstance(leaf, ScalarShape) else None
    return [value for value in values or () if isinstance(value, str)]


def _lookalike_terminal(kinds: frozenset[str]) -> str:
    """Return a terminal for the texts that are read as one of `kinds`."""
    return " | ".join(map(xml_values.terminal_of_kind, sorted(kinds)))


def _is_empty(terminal: str) -> bool:
    """Return whether no text matches a terminal. A quote stands for its delimiter, so that the empty text counts."""
    return terminals.find_problem(f'({terminal}) "\\""') == terminals.IMPOSSIBLE
