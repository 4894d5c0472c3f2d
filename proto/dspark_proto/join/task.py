"""What a host asks a guest to draft for."""

from __future__ import annotations

from .fields import Count, Part, Text


class Task(Part):
    """number: a guest's STATUS repeats it. target: a name for people, and never a path."""

    number: Count
    target: Text
