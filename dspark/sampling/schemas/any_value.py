"""Recognizes a schema that allows every JSON value, even if it spells out all types, as schema generators often do."""

from dspark.sampling.schemas import terminals
from dspark.sampling.schemas.shapes import ArrayShape, ObjectShape, ScalarShape, ShapeGraph, ShapeUnion

_ANY_NUMBER = terminals.number(integer=False, bounds=())
_JSON_LITERALS = (None, True, False)


def allows_any_value(shapes: ShapeGraph, root: ShapeUnion) -> bool:
    """Return whether `root` allows every value. An unusual schema that does may go unrecognized."""
    nodes = [root]
    seen = {root}
    for node in nodes:  # the list grows by the nodes of array items and object values
        leaves = list(shapes.leaves(node))
        arrays = [leaf for leaf in leaves if isinstance(leaf, ArrayShape) and _is_plain_array(leaf)]
        objects = [leaf for leaf in leaves if isinstance(leaf, ObjectShape) and _is_plain_object(shapes, leaf)]
        if not (arrays and objects and _allows_any_scalar(leaves)):
            return False
        _, member_value = objects[0].others[0]
        inner_nodes = {arrays[0].other_items, member_value}
        nodes += inner_nodes - seen
        seen |= inner_nodes
    return True


def _allows_any_scalar(leaves: list[ScalarShape | ArrayShape | ObjectShape]) -> bool:
    scalars = [leaf for leaf in leaves if isinstance(leaf, ScalarShape)]
    enum_values = [value for scalar in scalars for value in scalar.values or ()]
    allows_any_string = any(scalar.conditions == [] for scalar in scalars)
    allows_any_number = any(scalar.terminal == _ANY_NUMBER for scalar in scalars)
    allows_literals = all(any(value is literal for value in enum_values) for literal in _JSON_LITERALS)
    return allows_any_string and allows_any_number and allows_literals


def _is_plain_array(array: ArrayShape) -> bool:
    """Return whether only the schema of its items restricts an array."""
    return not array.prefix_items and not array.min_count and array.max_count is None and array.unique is None


def _is_plain_object(shapes: ShapeGraph, shape: ObjectShape) -> bool:
    """Return whether an object allows any keys, and only one schema for all its values restricts it."""
    if shape.listed or shape.min_count or shape.max_count is not None or len(shape.others) != 1:
        return False
    key, _ = shape.others[0]
    return any(isinstance(leaf, ScalarShape) and leaf.conditions == [] for leaf in shapes.leaves(key))
