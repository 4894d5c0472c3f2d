"""Explains why a name that the user gave stands for no model, and suggests the name that was probably meant."""

import difflib
import os
import re
from collections.abc import Iterable
from pathlib import Path

from dspark.hub import catalog, hub_cache, lm_studio, local_paths, notes, ollama
from dspark.models.files.lora_advice import MERGING_GUIDE
from dspark.models.files.weight_files import ADAPTER_CONFIG, ADAPTER_WEIGHTS, visible_files

ONLY_AN_ADAPTER = (
    "only a LoRA adapter, and dspark applies none: merge it into its base model with PEFT's "
    '`AutoPeftModelForCausalLM.from_pretrained(ADAPTER).merge_and_unload().save_pretrained("merged")`, add the '
    'tokenizer with `AutoTokenizer.from_pretrained(BASE_MODEL).save_pretrained("merged")`, or with ADAPTER if that '
    f"has its own, and name the folder `merged` ({MERGING_GUIDE})"
)
_ADAPTER_FILES = (ADAPTER_CONFIG, ADAPTER_WEIGHTS, "adapter_model.bin")
_HOW_TO_FIND_MODELS = "`dspark ls` lists the models on this machine, and `dspark ls --suggest` some to download"
_MIN_SIMILARITY = 0.8
_MAX_LISTED_MODELS = 5


def explain(name: str) -> str:
    """Return the cause and the remedy for a name that is neither a model on disk nor of the form ORG/NAME."""
    path = Path(os.path.expanduser(name))
    if "://" in name:
        return f"it is not the address of a model on the Hugging Face hub{near_match(name)}: {_HOW_TO_FIND_MODELS}"
    try:
        path.stat()
    except PermissionError:
        return "this user may not open its folder: check the permissions"
    except OSError, ValueError:
        return _explain_missing(name, path)
    if not os.access(path, os.R_OK):
        return "this user may not read it: check its permissions"
    if path.is_dir():
        return _explain_folder(path)
    if path.with_name("config.json").is_file():
        return f"this file is not a GGUF: name its folder, {path.absolute().parent}"
    return "this file is not a GGUF: name a GGUF, or a folder with a config.json and safetensors weights"


def has_only_an_adapter(folder: Path) -> bool:
    """Return whether a folder holds a LoRA adapter, and no safetensors of its base model."""
    weights = {file.name for file in visible_files(folder, "*.safetensors")}
    return os.path.isfile(folder / ADAPTER_CONFIG) and weights <= {ADAPTER_WEIGHTS}


def describe_adapter_beside_weights(folder: Path, published_names: Iterable[str] | None = None) -> str | None:
    """Return the error text for a checkpoint that includes a LoRA adapter, which transformers would apply, or None.

    dspark downloads no adapter, so a hub model is judged by `published_names`, or else by its recorded file list.
    """
    repository = hub_cache.repository_of(folder)
    if published_names is None:
        published_names = notes.read(repository, "listing", folder.name) if repository else ()
    names = {*published_names, *(file.name for file in visible_files(folder, "adapter_*"))}
    if names.isdisjoint(_ADAPTER_FILES):
        return None
    removal = "move the files adapter_* away"
    if repository:
        removal = f"serve the folder of `dspark hf download {repository} --exclude 'adapter_*' --local-dir FOLDER`"
    return (
        f"a LoRA adapter beside its weights, and dspark applies none: merge it into them ({MERGING_GUIDE}), "
        f"or if they already include it, {removal}"
    )


def near_match(name: str, candidates: Iterable[str] | None = None) -> str:
    """Return " (did you mean ...?)" with the most similar candidate, or an empty string if none is similar.

    By default the candidates are the models on this machine and the models of the catalog.
    """
    if candidates is None:
        candidates = ["embedded", *hub_cache.list_repositories(), *ollama.list_models(), *lm_studio.list_models()]
        candidates += [model.name for model in catalog.read()]
    scores = {candidate: _similarity(name, candidate) for candidate in candidates if candidate != name}
    closest_name = max(scores, key=scores.__getitem__, default=None)
    return f" (did you mean {closest_name}?)" if closest_name and scores[closest_name] >= _MIN_SIMILARITY else ""


def _similarity(name: str, candidate: str) -> float:
    """Compare two names, ignoring publisher, case and punctuation. The candidate counts with and without its tag."""

    def simplify(text: str) -> str:
        return re.sub(r"gguf|instruct|mtp|[\W_]", "", Path(text).name.lower())

    forms = (candidate, candidate.partition(":")[0])
    return max(difflib.SequenceMatcher(None, simplify(name), simplify(form)).ratio() for form in forms)


def _explain_missing(name: str, path: Path) -> str:
    if os.path.islink(path):
        return f"it is a symbolic link to {path.readlink()}, which does not exist"
    if "/" in name or os.sep in name or name.endswith(".gguf"):
        neighbours = map(str, visible_files(path.parent, "*"))
        return f"there is no file or folder {path.absolute()}{near_match(name, neighbours)}"
    return (
        f"no file or folder has this name, and neither Ollama nor LM Studio has downloaded it{near_match(name)}. "
        f"dspark downloads from the Hugging Face hub, where a name is ORG/NAME: {_HOW_TO_FIND_MODELS}"
    )


def _explain_folder(folder: Path) -> str:
    if has_only_an_adapter(folder):
        return f"this folder has {ONLY_AN_ADAPTER}"
    if visible_files(folder, "*.safetensors"):
        return "this folder has weights, but lacks their config.json: copy or download the whole model"
    models = local_paths.list_ggufs(folder) + local_paths.list_ggufs(folder, "*/*.gguf")
    for pattern in ("*/config.json", "snapshots/*/config.json"):
        models += [config.parent for config in visible_files(folder, pattern)]
    if not models:
        return f"this folder has neither a config.json nor a GGUF of a language model: {_HOW_TO_FIND_MODELS}"
    names = ", ".join(map(str, models[:_MAX_LISTED_MODELS]))
    return f"name one of the models in this folder, such as {names}"
