"""Recognizes a schema that allows every JSON value, also if it spells out the types, as generators often do."""

from dspark.sampling.schemas import terminals
from dspark.sampling.schemas.shapes import ArrayShape, ObjectShape, ScalarShape, ShapeGraph, ShapeUnion

_ANY_NUMBER = terminals.number(integer=False, bounds=())
_WORDS = (None, True, False)


def allows_any_value(shapes: ShapeGraph, root: ShapeUnion) -> bool:
    """Return whether `root` allows every value. An unusual schema that does may go unrecognized."""
    nodes = [root]
    seen = {root}
    for node in nodes:
        leaves = list(shapes.leaves(node))
        arrays = [leaf for leaf in leaves if isinstance(leaf, ArrayShape) and _is_plain_array(leaf)]
        objects = [leaf for leaf in leaves if isinstance(leaf, ObjectShape) and _is_plain_object(shapes, leaf)]
        if not (arrays and objects and _allows_any_scalar(leaves)):
            return False
        _, member_value = objects[0].others[0]
        inner_nodes = {arrays[0].rest, member_value}
        nodes += inner_nodes - seen
        seen |= inner_nodes
    return True


def _allows_any_scalar(leaves: list[ScalarShape | ArrayShape | ObjectShape]) -> bool:
    scalars = [leaf for leaf in leaves if isinstance(leaf, ScalarShape)]
    listed = [value for scalar in scalars for value in scalar.values or ()]
    return (
        any(scalar.conditions == [] for scalar in scalars)
        and any(scalar.terminal == _ANY_NUMBER for scalar in scalars)
        and all(any(value is word for value in listed) for word in _WORDS)
    )


def _is_plain_array(array: ArrayShape) -> bool:
    """Return whether only the schema of its items restricts an array."""
    return not array.first and not array.min_count and array.max_count is None and array.unique is None


def _is_plain_object(shapes: ShapeGraph, shape: ObjectShape) -> bool:
    """Return whether only the one schema of all its values restricts an object."""
    if shape.listed or shape.min_count or shape.max_count is not None or len(shape.others) != 1:
        return False
    key, _ = shape.others[0]
    return any(isinstance(leaf, ScalarShape) and leaf.conditions == [] for leaf in shapes.leaves(key))
