"""A serving process's collector leaves out what was loaded at the start."""

import gc

import pytest

from dspark import garbage


def test_old_objects_are_not_walked_until_the_server_has_ended_in_any_way():
    old = []

    def walked():
        return any(found is old for found in gc.get_objects())

    def serve():
        with garbage.only_new_objects():
            raise RuntimeError(f"walked: {walked()}")

    with pytest.raises(RuntimeError, match="walked: False"):
        serve()
    assert walked()
