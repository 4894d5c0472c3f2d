"""The drafter kind for the method `eagle3`.

Only llama.cpp computes EAGLE-3, and `kind` already claims its GGUFs. So this kind claims nothing. It is reached for a
drafter in another format, and reports that a GGUF is needed.
"""

from dspark.drafters.on_llama_cpp import kind

METHOD = "eagle3"

read = kind.read
load = kind.load
sizes = kind.sizes
follow = kind.follow


def claims(where: str) -> bool:
    return False
