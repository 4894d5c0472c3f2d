"""Finds the GGUF metadata keys that llama.cpp's sources read for the architectures of dspark's own engines.

After the pin has moved, record them with `python -m tests.dspark.models.llama_cpp_keys SOURCES`.
"""

import json
import re
import sys
from pathlib import Path

from dspark.models.engines.llama_cpp.library import PINNED
from dspark.models.families import FAMILIES

RECORD = Path(__file__).with_suffix(".json")
ARCHITECTURES = sorted(name for family in FAMILIES for name in family.gguf_architectures)
_LOADS_NO_MODEL = ("llama-arch", "llama-adapter", "llama-model-saver", "llama-quant", "llama-vocab")
_WINDOW_PATTERN = "attention.sliding_window_pattern"
_AUDIO_DECODER_BRANCH = re.compile(r"if \(arch == LLM_ARCH_WAVTOKENIZER_DEC\) \{.*?\}", re.DOTALL)


def find_keys(sources):
    """Return the keys that are read for all architectures, and the further ones of each, without their prefix."""
    folder = Path(sources, "src")
    names = dict(re.findall(r'\{ *(LLM_\w+), *"(?:%s\.)?([^"]+)"', (folder / "llama-arch.cpp").read_text()))

    def find_in(code):
        code = re.sub(r"^\s*//.*", "", code, flags=re.MULTILINE)
        keys = {names[constant] for constant in re.findall(r"LLM_KV_\w+", code)}
        keys.update(re.findall(r'(?:get_key|get_arr|gguf_find_key)\w*\([^;"]*"(?:%s\.)?([\w.]+)"', code))
        if "load_swa_pattern(" in code:
            keys.add(_WINDOW_PATTERN)
        return {key for key in keys if not key.startswith("tokenizer.")}

    shared_code = "".join(file.read_text() for file in folder.glob("*.cpp") if file.stem not in _LOADS_NO_MODEL)
    # The pattern is read by a shared function, but only for the architectures that call it.
    shared_keys = find_in(_AUDIO_DECODER_BRANCH.sub("", shared_code)) - {_WINDOW_PATTERN}
    model_codes = [file.read_text() for file in folder.glob("models/*.cpp")]
    further_keys = {}
    for constant, class_name in re.findall(r"case (LLM_ARCH_\w+):\s+return new (\w+)\(", shared_code):
        if names[constant] in ARCHITECTURES:
            (code,) = (code for code in model_codes if f"{class_name}::load_arch_hparams(llama_model_loader" in code)
            further_keys[names[constant]] = sorted(find_in(code) - shared_keys)
    return {"release": PINNED, "shared": sorted(shared_keys), "architectures": further_keys}


if __name__ == "__main__":
    RECORD.write_text(json.dumps(find_keys(sys.argv[1]), indent=1) + "\n")
