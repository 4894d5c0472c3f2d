"""Implements `dspark stop MODEL`, which unloads one model from a multi-model server (`dspark serve --all-models`).

Such a server is a *gateway*, with a child process for each loaded model. Every running gateway is asked for the model's
*card*, which is its entry in /v1/models.
"""

from collections.abc import Sequence
from shlex import quote
from typing import NamedTuple

from dspark.app.console import say
from dspark.app.instances import recorded_keys, served_models
from dspark.app.instances.children import ServerAccess
from dspark.app.instances.registry import ServerInstance
from dspark.errors import UserError


class _ServedModel(NamedTuple):
    """A model that a gateway can serve, with its name on that gateway."""

    instance: ServerInstance
    access: ServerAccess
    name: str
    has_process: bool


def unload(model: str, instances: Sequence[ServerInstance], api_key: str | None) -> bool:
    """Unload a model from the one server among `instances` that has it loaded. Return False if none knows it.

    Raise UserError if several servers have the model loaded, or if none has and a server refuses the name or key.
    """
    matches = []
    urls_refusing_key = []
    refusals = []
    for instance in filter(_is_ready_gateway, instances):
        access = ServerAccess(instance.record.url, api_key or recorded_keys.read_for_server(instance))
        try:
            card = served_models.find_card_to_unload(access, model)
        except UserError as refusal:  # another server may still have a model of this name
            refusals.append(refusal)
            continue
        if card:
            matches.append(_ServedModel(instance, access, card["id"], card["status"]["value"] != "unloaded"))
        elif served_models.refuses_key(access):
            urls_refusing_key.append(access.url)
    loaded_matches = [match for match in matches if match.has_process]
    if len(loaded_matches) > 1:
        commands = [
            f"  dspark stop {match.instance.record.port} --model {quote(match.name)}" for match in loaded_matches
        ]
        raise UserError("\n".join([f"several servers have loaded {model}, so name one by its port:", *commands]))
    if loaded_matches:
        say(f"unloading {loaded_matches[0].name} at {loaded_matches[0].access.url}")
        served_models.unload(loaded_matches[0].access, loaded_matches[0].name)
        say("unloaded")
    elif urls_refusing_key:
        raise UserError(
            f"the server at {urls_refusing_key[0]} may have loaded {model}, but asks for an API key: "
            "give one with --api-key or DSPARK_API_KEY"
        )
    elif matches:
        say(f"{matches[0].name} is not loaded")
    elif refusals:
        raise refusals[0]
    return bool(matches)


def _is_ready_gateway(instance: ServerInstance) -> bool:
    return instance.record.has_several_models and instance.is_running() and instance.is_ready()
