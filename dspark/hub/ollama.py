"""The models that Ollama has downloaded, by the names that `ollama list` shows. Its folders are only read."""

from __future__ import annotations

import os
import re
from pathlib import Path

from dspark.models.config import ModelConfigError, fields_of, read_json
from dspark.models.files.gguf_container import GgufContainer

_NAME = re.compile(r"(?:(?:(\w[\w.:-]*)/)?(\w[\w.-]*)/)?(\w[\w.-]*)(?::(\w[\w.-]*))?")
"""Host, namespace, model and tag."""
_OF_THE_SERVICE = Path("/usr/share/ollama/.ollama/models")
_LAYER = "application/vnd.ollama.image."
_OLLAMA_ONLY_ARCHITECTURES = ("gptoss", "glm4moelite", "qwen25vl", "deepseekocr", "glmocr", "nemotron_h_omni", "mllama")
_OLLAMA_ONLY_TENSORS = re.compile(r"(v|a|mm|mtp|model\.vision_tower)\..*|blk\.\d+\.(ssm_dt|ffn_latent_in\.weight)")
"""llama.cpp keeps images and sound in a file of their own, and has other names for the rest."""
_OLLAMA_ONLY_KEYS = ("rope.global.freq_base", "rope.local.freq_base", "rope.mrope_interleaved", "ssm.v_head_reordered")
_EXAMPLES = {
    "gptoss": "ggml-org/gpt-oss-20b-GGUF",
    "gemma4": "unsloth/gemma-4-E2B-it-GGUF",
    "qwen35": "unsloth/Qwen3.8-27B-GGUF",
}


def find(name: str) -> Path | None:
    """Return the GGUF of an Ollama model, or None. Raise ModelConfigError if it has an adapter, or no readable GGUF."""
    if (parts := _NAME.fullmatch(name.lower())) is None:
        return None
    host, namespace, model, tag = parts.groups()
    wanted = f"{namespace or 'library'}/{model}/{tag or 'latest'}"
    named = os.environ.get("OLLAMA_MODELS")
    for root in [Path(named).expanduser()] if named else [Path.home() / ".ollama" / "models", _OF_THE_SERVICE]:
        for manifest in _manifests(root):
            manifest_host, _, rest = manifest.relative_to(root / "manifests").as_posix().lower().partition("/")
            if rest == wanted and (manifest_host == host if host else manifest_host.endswith(".ollama.ai")):
                return _weights(name, root, manifest)
    return None


def _manifests(root: Path) -> list[Path]:
    """Return all manifests, or an empty list if this user cannot read their folder."""
    return sorted((root / "manifests").glob("*/*/*/*")) if os.access(root / "manifests", os.R_OK) else []


def _weights(name: str, root: Path, manifest: Path) -> Path:
    with fields_of(str(manifest)):
        layers = {one["mediaType"].removeprefix(_LAYER): one["digest"] for one in read_json(manifest)["layers"] or ()}
        blob: Path = root / "blobs" / layers.get("model", "").replace(":", "-")
    if "adapter" in layers:
        raise ModelConfigError(f"Ollama's {name} has an adapter, and dspark takes none: merge it into the weights")
    if "model" not in layers:
        raise ModelConfigError(f"Ollama keeps no GGUF of {name} on this disk: {_remedy('')}")
    if not os.access(blob, os.R_OK):
        raise ModelConfigError(f"{blob} is missing or closed to this user: run `ollama pull {name}`, or allow reading")
    return blob


def check_layout(name: str, file: GgufContainer) -> None:
    """Raise ModelConfigError for a model that Ollama has converted in its own way, which llama.cpp refuses too."""
    architecture = file.optional("general.architecture", "")
    signs = [f"the architecture {architecture}"] if architecture in _OLLAMA_ONLY_ARCHITECTURES else []
    signs += (f"the tensor {tensor}" for tensor in file.tensors if _OLLAMA_ONLY_TENSORS.fullmatch(tensor))
    signs += (f"the key {key}" for prefix in _OLLAMA_ONLY_KEYS for key in file.keys_under(f"{architecture}.{prefix}"))
    if signs and "token_embd.weight" in file.tensors:
        raise ModelConfigError(
            f"{name} is in Ollama's own layout (it has {signs[0]}), which neither dspark nor llama.cpp reads: "
            + _remedy(architecture)
        )


def _remedy(architecture: str) -> str:
    example = _EXAMPLES.get(architecture.removesuffix("moe"), "ORG/NAME-GGUF")
    return f"name a repository of its GGUFs on the Hugging Face hub, in the manner of {example}"
