"""Hides what Linux, macOS and Windows do differently."""

from dspark_proto.system import *  # noqa: F403
