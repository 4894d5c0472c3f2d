"""The drafter kind for the method `eagle3`.

Only llama.cpp computes EAGLE-3, and `on_llama_cpp.kind` already recognises (claims) its GGUFs. So this kind claims
nothing. It is the fallback for an EAGLE-3 drafter in another format, whose `read` reports that a GGUF is needed.
"""

from dspark.drafters.on_llama_cpp import kind

METHOD = "eagle3"

read = kind.read
load = kind.load
sizes = kind.sizes
follow = kind.follow


def claims(where: str) -> bool:
    return False
