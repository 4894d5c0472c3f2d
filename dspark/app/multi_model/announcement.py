"""Prints the models of a multi-model server at its start, and warns of models it cannot serve.

A *section* is one model's entry under `models:` in the --config file. A model is *refused* if it cannot be served, and
its `summary.refusal` says why.
"""

from collections import Counter
from collections.abc import Sequence

from dspark.app.console import say
from dspark.app.multi_model.discovery import MISSING, ModelDiscovery
from dspark.app.multi_model.folder_models import MAX_NESTED_FOLDERS
from dspark.app.multi_model.offered_model import OfferedModel
from dspark.app.multi_model.options import ModelSection
from dspark.app.storage import stored_models
from dspark.errors import UserError


def announce(discovery: ModelDiscovery, models: Sequence[OfferedModel]) -> None:
    """List the models, with a reason for each that is left out. Raises UserError for an ambiguous section."""
    for section in discovery.sections:
        _check_section(section, [model for model in models if model.section is section])
    servable_models = [model for model in models if not model.is_refused]
    _warn_of_duplicate_names(servable_models)
    # A section without files has had its warning. A drafter is refused silently, unless a section names it.
    refusals = {
        model.name: refusal
        for model in models
        if (refusal := model.summary.refusal) and refusal != MISSING and (model.section or not model.summary.is_drafter)
    }
    for line in stored_models.describe_refusals(refusals):
        say(f"warning: {line}")
    if discovery.folder and discovery.folder.skipped_folder:
        say(
            f"warning: --models-dir has more than {MAX_NESTED_FOLDERS} nested folders, so those from "
            f"{discovery.folder.skipped_folder} on are not listed: give a folder that holds only models"
        )
    if servable_models:
        say("these models are loaded on request:", *sorted(set(map(_describe, servable_models))))
    elif discovery.options.models_dir:
        say(f"warning: there is no model yet: put GGUFs or model folders into {discovery.options.models_dir}")
    else:
        say("warning: there is no model yet: `dspark pull MODEL` downloads one, and `dspark ls --suggest` names some")


def _describe(model: OfferedModel) -> str:
    if model.summary.is_cross_encoder:
        return f"  {model.name} (reranking)"
    return f"  {model.name} (embeddings)" if model.summary.is_embedding_model else f"  {model.name}"


def _check_section(section: ModelSection, models: Sequence[OfferedModel]) -> None:
    """Refuse an ambiguous section, and warn of a section without a model, whose disk may not be mounted."""
    name = section.target or section.name
    if len(models) > 1:
        targets = " or ".join(model.target for model in models)
        raise UserError(f"--config: {name} stands for several models: give {targets} as its `target`")
    if models[0].summary.refusal == MISSING:
        say(
            f"warning: --config: {name} names no model on this machine, so requests for {section.name} fail: "
            "correct it, or run `dspark pull`"
        )


def _warn_of_duplicate_names(models: Sequence[OfferedModel]) -> None:
    counts = Counter(name for model in models for name in set(model.names))
    for name in sorted(name for name, count in counts.items() if count > 1):
        targets = " and ".join(model.target for model in models if name in model.names)
        say(f"warning: the name {name} is refused, because it stands for {targets}: rename one of them")
