"""Finds the models that Ollama has downloaded, by the names that `ollama list` shows. Its folders are only read.

A name is the path of a manifest, HOST/NAMESPACE/MODEL/TAG. As in a container image, the manifest lists its *layers*
(weights, system prompt, parameters and so on) by their digests, which are their file names in `blobs/`. It may instead
list further manifests, one for each of Ollama's inference backends (*runners*).
"""

import os
import re
import shlex
from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import unquote

from msgspec import Struct

from dspark.hub import family_names
from dspark.models.config import ModelConfigError, fields_of, read_json
from dspark.models.files.lora_advice import explain_gguf_merge
from dspark.models.files.weight_files import visible_files

if TYPE_CHECKING:
    from dspark.models.files.gguf_container import GgufContainer

_MANIFEST_FOLDERS = ("manifests-v2", "manifests")
"""The folders of the current and the older layout, in the order in which Ollama searches them."""
_OLLAMA_HOST = re.compile(r"(.+\.)?ollama\.(ai|com)")
_NAME = re.compile(r"(?:(?:(\w[\w.:-]*)/)?(\w[\w.-]*)/)?(\w[\w.-]*)(?::(\w[\w.-]*))?")
"""The pattern of a name, whose groups are the host, the namespace, the model and the tag."""
_OF_THE_SERVICE = Path("/usr/share/ollama/.ollama/models")
"""The model folder of Ollama's systemd service on Linux."""
_LAYER_TYPE_PREFIX = "application/vnd.ollama.image."
_OLLAMA_ONLY_ARCHITECTURES = ("gptoss", "glm4moelite", "qwen25vl", "deepseekocr", "glmocr", "nemotron_h_omni", "mllama")
_OLLAMA_ONLY_TENSORS = re.compile(
    r"(v|a|mm|mtp|model\.vision_tower)\..*|blk\.\d+\.(ssm_dt|ffn_latent_in\.weight)|dense\.\d+\.weight"
)
"""Tensors of Ollama's own GGUF variant. llama.cpp keeps vision and audio in a separate file, and renames the rest."""
_OLLAMA_ONLY_KEYS = ("rope.global.freq_base", "rope.local.freq_base", "rope.mrope_interleaved", "ssm.v_head_reordered")
_CHARSMAP_KEY = "tokenizer.ggml.precompiled_charsmap"
"""The normalisation table of a SentencePiece vocabulary. llama.cpp reads bytes, and Ollama has stored base64."""
_EXAMPLE_REPOSITORIES = {
    "gptoss": "ggml-org/gpt-oss-20b-GGUF",
    "gemma4": "unsloth/gemma-4-E2B-it-GGUF",
    "qwen35": "unsloth/Qwen3.8-27B-GGUF",
}
"""A repository with readable GGUFs for each architecture, which errors give as an example."""


class _Manifest(NamedTuple):
    """A model's name as `ollama list` shows it, the folder of its store, and the path of its manifest."""

    name: str
    root: Path
    path: Path


class Modelfile(Struct, frozen=True):
    """The SYSTEM, PARAMETER and TEMPLATE lines of an Ollama model. Models with the same weights may differ in them."""

    system_prompt: str = ""
    parameters: dict[str, Any] = {}
    template: str = ""
    """The chat template, in the language of Go's `text/template`."""


def find_listed_name(name: str) -> str | None:
    """Return the name under which `ollama list` shows this model, or None if Ollama lacks it."""
    manifest = _find_manifest(name)
    return manifest.name if manifest else None


def list_spellings(listed_name: str) -> list[str]:
    """Return a name of `ollama list` with and without the default namespace and tag."""
    prefixes = [""] if "/" in listed_name else ["", "library/"]
    return [prefix + name for prefix in prefixes for name in (listed_name, listed_name.removesuffix(":latest"))]


def find_manifest_file(name: str) -> Path | None:
    manifest = _find_manifest(name)
    return manifest.path if manifest else None


def read_modelfile(name: str) -> Modelfile:
    """Return the settings of an Ollama model, which are empty if Ollama lacks it. Raises ModelConfigError."""
    manifest = _find_manifest(name)
    return _read_modelfile(name, _read_layers(manifest.root, manifest.path)) if manifest else Modelfile()


def _read_modelfile(name: str, layers: dict[str, list[Path]]) -> Modelfile:
    try:
        system_prompt = layers["system"][-1].read_text("utf-8") if "system" in layers else ""
        parameters = read_json(layers["params"][-1]) if "params" in layers else {}
        return Modelfile(system_prompt, parameters, _read_template(layers))
    except (OSError, ValueError) as error:
        raise ModelConfigError(
            f"the Modelfile of Ollama's {name} cannot be read ({error}): pull or create it again"
        ) from None


def _read_template(layers: dict[str, list[Path]]) -> str:
    """Return the TEMPLATE, or "" if Ollama has a *renderer* for the model, which is code that replaces any template."""
    if "template" not in layers or any(read_json(config).get("renderer") for config in layers.get("config", ())):
        return ""
    return layers["template"][-1].read_text("utf-8")


def find_projector(name: str, gguf: Path) -> Path | None:
    """Return the image encoder of the Ollama model `name`, or None if it has none or its weights are not `gguf`."""
    manifest = _find_manifest(name) if gguf.parent.name == "blobs" else None
    layers = _read_layers(manifest.root, manifest.path) if manifest else {}
    return layers["projector"][0] if "projector" in layers and gguf in layers["model"] else None


def _find_manifest(name: str) -> _Manifest | None:
    """Return a model's manifest, or None. Case is ignored, but an exact match is preferred."""
    if (match := _NAME.fullmatch(name.lower())) is None:
        return None
    listed_name = _as_listed_name(*match.groups())
    _, _, model, _ = match.groups()
    case_insensitive_glob = "".join(f"[{letter}{letter.upper()}]" for letter in model)
    matches = [manifest for manifest in _list_manifests(case_insensitive_glob) if manifest.name.lower() == listed_name]
    same_case = [manifest for manifest in matches if manifest.name in (name, f"{name}:latest")]
    return next(iter(same_case or matches), None)


def list_models(only: str | None = None) -> dict[str, list[Path]]:
    """Return the weight files of each model that has a GGUF, or just of the model `only`, by its name."""
    models: dict[str, list[Path]] = {}
    manifests = _list_manifests() if only is None else filter(None, [_find_manifest(only)])
    for name, root, manifest in manifests:
        with suppress(ModelConfigError):
            if blobs := _read_layers(root, manifest).get("model"):
                models.setdefault(name, blobs)
    return models


def _as_listed_name(host: str | None, namespace: str | None, model: str, tag: str | None) -> str:
    """Return a name as `ollama list` shows it, without the default host and namespace."""
    name = f"{model}:{tag or 'latest'}"
    if host and not _OLLAMA_HOST.fullmatch(host):
        return f"{unquote(host)}/{namespace}/{name}"
    return name if namespace in (None, "library") else f"{namespace}/{name}"


def _list_manifests(model_pattern: str = "*") -> Iterator[_Manifest]:
    custom_folder = os.environ.get("OLLAMA_MODELS")
    usual_folders = [custom_folder] if custom_folder else ["~/.ollama/models", str(_OF_THE_SERVICE)]
    for folder in [*_read_desktop_setting(), *usual_folders]:
        root = Path(os.path.expanduser(folder))  # unlike `Path.home`, this does not fail for a user without a home
        for layout in _MANIFEST_FOLDERS:
            for manifest in visible_files(root / layout, f"*/*/{model_pattern}/*"):
                yield _Manifest(_as_listed_name(*manifest.parts[-4:]), root, manifest)


def _read_desktop_setting() -> list[str]:
    """Return the folder of models that was chosen in Ollama's desktop app, which overrides OLLAMA_MODELS."""
    app_data = os.environ.get("LOCALAPPDATA") or os.path.expanduser("~/Library/Application Support")
    database = Path(app_data, "Ollama", "db.sqlite").absolute()
    if not os.path.isfile(database):
        return []
    import sqlite3

    read_only = f"{database.as_uri()}?mode=ro"
    with suppress(sqlite3.Error), closing(sqlite3.connect(read_only, timeout=0.2, uri=True)) as settings:
        return [str(folder) for (folder,) in settings.execute("SELECT models FROM settings") if folder]
    return []


def _read_layers(root: Path, manifest: Path) -> dict[str, list[Path]]:
    """Return the blobs of a model by their kind, such as `model` or `adapter`. Raises ModelConfigError.

    If the manifest lists several runners, Ollama downloads only some. A downloaded one for llama.cpp is preferred.
    """

    def blob_of(reference: dict[str, Any]) -> Path:
        return root / "blobs" / str(reference["digest"]).replace(":", "-")

    with fields_of(str(manifest)):
        content = read_json(manifest)
        variants = sorted(content.get("manifests") or [content], key=lambda entry: entry.get("runner") != "llamacpp")
        candidates = []
        for variant in variants:
            is_reference = "digest" in variant and not variant.get("layers")
            if is_reference and not os.path.isfile(blob_of(variant)):
                continue
            listing = read_json(blob_of(variant)) if is_reference else variant
            config = listing.get("config") or {}
            layers = {"config": [blob_of(config)]} if config.get("digest") and os.path.isfile(blob_of(config)) else {}
            for layer in listing["layers"] or ():
                layers.setdefault(layer["mediaType"].removeprefix(_LAYER_TYPE_PREFIX), []).append(blob_of(layer))
            if "model" in layers:
                candidates.append(layers)
    return max(candidates, key=lambda layers: os.path.isfile(layers["model"][0]), default={})


def find(name: str) -> Path | None:
    """Return the GGUF of an Ollama model, or None. Raise ModelConfigError if dspark cannot serve it as Ollama would."""
    if (manifest := _find_manifest(name)) is None:
        return None
    layers = _read_layers(manifest.root, manifest.path)
    if "adapter" in layers:
        base = layers.get("model", ["BASE.gguf"])[0]
        remedy = explain_gguf_merge(shlex.quote(str(base)), shlex.quote(str(layers["adapter"][0])))
        raise ModelConfigError(f"Ollama's {name} has an adapter, and dspark applies none: {remedy}")
    if "model" not in layers:
        raise ModelConfigError(f"Ollama keeps no GGUF of {name} on this disk: {_suggest_source([name])}")
    blob, *further_parts = layers["model"]
    if "messages" in layers:
        raise ModelConfigError(
            f"Ollama's {name} has MESSAGE lines, which dspark does not put before a chat: create it without them, or "
            f"name {blob} for the weights alone"
        )
    if further_parts:
        advice = _suggest_source([name])
        raise ModelConfigError(f"Ollama keeps {name} in several parts, which dspark cannot join: {advice}")
    if not os.access(blob, os.R_OK):
        problem = f"{blob} is missing or closed to this user: run `ollama pull {name}`, or allow reading"
        catalog_advice = _suggest_catalog_copy(name)
        raise ModelConfigError(f"{problem}, or {catalog_advice}" if catalog_advice else problem)
    _read_modelfile(name, layers)  # raises if it is unreadable
    return blob


def check_layout(name: str, file: GgufContainer) -> None:
    """Raise ModelConfigError for a model that Ollama has converted in its own way, which llama.cpp refuses too."""
    architecture = file.optional("general.architecture", "")
    evidence = [f"the architecture {architecture}"] if architecture in _OLLAMA_ONLY_ARCHITECTURES else []
    evidence += (f"the tensor {tensor}" for tensor in file.tensors if _OLLAMA_ONLY_TENSORS.fullmatch(tensor))
    evidence += (
        f"the key {key}" for prefix in _OLLAMA_ONLY_KEYS for key in file.keys_under(f"{architecture}.{prefix}")
    )
    if _CHARSMAP_KEY in file.keys_under(_CHARSMAP_KEY) and file.types_of(_CHARSMAP_KEY)[-1].name == "STRING":
        evidence.append(f"text in the key {_CHARSMAP_KEY}")
    if evidence and "token_embd.weight" in file.tensors:
        # The caller may know the file only by its path.
        listed_names = [listed_name for listed_name, blobs in list_models().items() if file.path in blobs]
        raise ModelConfigError(
            f"{name} is in Ollama's own layout (it has {evidence[0]}), which neither dspark nor llama.cpp reads: "
            + _suggest_source([name, *listed_names], architecture)
        )


def _suggest_catalog_copy(name: str) -> str | None:
    """Return the advice to take the catalog's copy of an Ollama model, or None if the catalog has none.

    The advice gives the full name, because the short name still means Ollama's model. If the catalog lacks the tag's
    size, or only Ollama knows that size, as for `latest`, the advice offers the whole family.
    """
    namesake = family_names.find_catalog_equivalent(name)
    family, _, tag = name.lower().rpartition("/")[2].partition(":")
    models = [namesake] if namesake else family_names.list_family(family)
    if not models:
        return None
    choices = " or ".join(f"{model.name} ({model.download_bytes / 1e9:.1f} GB)" for model in models)
    advice = f"name {choices} instead, which dspark downloads from the Hugging Face hub"
    if namesake is None and tag not in ("", "latest"):
        advice += f"; for {tag} itself, name a repository of its GGUFs there"
    return advice


def _suggest_source(names: Iterable[str], architecture: str = "") -> str:
    """Return the advice on where to get a readable copy of the model that has these names."""
    for name in names:
        if catalog_advice := _suggest_catalog_copy(name):
            return catalog_advice
    example = _EXAMPLE_REPOSITORIES.get(architecture.removesuffix("moe"), "ORG/NAME-GGUF")
    return f"name a repository of its GGUFs on the Hugging Face hub, in the manner of {example}"
