"""Spares Triton's interpreter the work that it repeats for each small step, which is most of its time.

Nothing here computes a value. Each patch remembers what Triton itself has found out about a type or a shape.
"""

from copy import replace
from types import SimpleNamespace

import triton.language as tl
from triton.language.semantic import TritonSemantic
from triton.runtime import interpreter


def speed_up_interpreter():
    patch_language_once()
    remember_block_types()
    remember_tensor_shapes()
    remember_numpy_types()
    compare_types_by_identity_first()
    broadcast_only_unequal_shapes()
    builder = interpreter.interpreter_builder
    builder.options = replace(builder.options, sanitize_overflow=False)  # it computes checks that only `debug` reads


def patch_language_once():
    """Triton patches its language anew for every call inside a kernel."""
    patch_language = interpreter._patch_lang
    patched_modules = set()

    def patch_once(function):
        if function.__module__ not in patched_modules:
            patched_modules.add(function.__module__)
            patch_language(function)
        return SimpleNamespace(restore=lambda: None)

    interpreter._patch_lang = patch_once


def list_sizes(shape):
    """Return a shape as plain integers."""
    return tuple([size.value if type(size) is tl.constexpr else size for size in getattr(shape, "values", shape)])


def remember_block_types():
    initialise = tl.block_type.__init__
    fields_by_key = {}

    def initialise_once(block_type, element_type, shape):
        key = element_type.name, list_sizes(shape)
        if key not in fields_by_key:
            initialise(block_type, element_type, shape)
            fields_by_key[key] = dict(vars(block_type))
        vars(block_type).update(fields_by_key[key])

    tl.block_type.__init__ = initialise_once


def remember_tensor_shapes():
    initialise = tl.tensor.__init__
    shape_and_size_by_type_name = {}

    def initialise_once(tensor, handle, type):
        if type.name not in shape_and_size_by_type_name:
            initialise(tensor, handle, type)
            shape_and_size_by_type_name[type.name] = tensor.shape, tensor.numel
        tensor.shape, tensor.numel = shape_and_size_by_type_name[type.name]
        tensor.handle = handle
        tensor.type = type
        tensor.dtype = type.scalar

    tl.tensor.__init__ = initialise_once


def remember_numpy_types():
    find_numpy_type = interpreter._get_np_dtype
    numpy_types_by_name = {}

    def find_once(triton_type):
        if triton_type.name not in numpy_types_by_name:
            numpy_types_by_name[triton_type.name] = find_numpy_type(triton_type)
        return numpy_types_by_name[triton_type.name]

    interpreter._get_np_dtype = find_once


def compare_types_by_identity_first():
    is_equal = tl.dtype.__eq__
    tl.dtype.__eq__ = lambda one, other: one is other or is_equal(one, other)


def broadcast_only_unequal_shapes():
    broadcast = TritonSemantic.broadcast_impl_value

    def broadcast_if_needed(semantic, left, right):
        is_alike = list_sizes(left.shape) == list_sizes(right.shape)
        return (left, right) if is_alike else broadcast(semantic, left, right)

    TritonSemantic.broadcast_impl_value = broadcast_if_needed
