"""The method `eagle3`. Only llama.cpp computes such a drafter, so this kind is left with saying that of any other."""

from __future__ import annotations

from dspark.drafters.on_llama_cpp import kind

METHOD = "eagle3"

read = kind.read
load = kind.load
sizes = kind.sizes
follow = kind.follow


def claims(where: str) -> bool:
    return False
