"""Asks a multi-model server (`dspark serve --all-models`) which of its models a name means, for `run` and `stop`.

A model's *card* is its entry in /v1/models. A name may mean other files on the server than in the user's shell, so
cards also carry a digest of the model's path. An alias has its own card, whose `root` is the model's main name.
"""

import hashlib
import json
import os
from http.client import HTTPException
from pathlib import Path
from typing import Any
from urllib.parse import quote

from dspark.app.instances.children import ServerAccess
from dspark.errors import UserError
from dspark.hub import model_names, ollama, stores
from dspark.process import http_client

PATH_DIGEST_FIELD = "dspark_path_digest"
"""The field of a model's card by which a client on the same machine recognises a file, although no path is sent."""
UNAVAILABLE_CODE = "model_unavailable"
"""The error code for a name that the server has reserved for a model which it cannot serve."""
UNLOAD_PATH = "/models/unload"
UNLOAD_WAIT_S = 60.0
"""How long `UNLOAD_PATH` waits for the model's running requests. The unload continues after a timeout."""
TIMEOUT_S = 60.0


def digest_path(path: Path) -> str:
    """Return a short digest of a path with its links resolved. It does not depend on the file's content."""
    return hashlib.sha256(os.fsencode(os.path.realpath(path))).hexdigest()[:16]


def find_name(access: ServerAccess, model: str | None) -> str | None:
    """Return the name to send for `model`, or None if the server lacks it or refuses the key.

    If `model` is None, return the server's most recently used language model.
    Raises UserError as `find_card` does.
    """
    if model is None:
        cards = [card for card in _get(access, "/v1/models").get("data", []) if not http_client.is_embedding_card(card)]
        used_cards = (card for card in cards if card["status"]["loads"] and not card["status"]["failed"])
        return next((card["id"] for card in used_cards), None)
    card = find_card(access, model)
    return str(card["id"]) if card else None


def find_card(access: ServerAccess, model: str) -> dict[str, Any] | None:
    """Return the server's card of the model that the user has named, or None.

    A name that the server lists is resolved by the server. Any other name is resolved locally, to a file.
    Raise UserError for an ambiguous name, and for a name that the server has reserved for a model it cannot serve.
    """
    # A path means that file, even if the server has another model of the same name.
    card_response = {} if stores.names_path(model) else _get_card(access, model)
    error = card_response.get("error", {})
    if error.get("code") in (UNAVAILABLE_CODE, "model_ambiguous"):
        raise UserError(f"{access.url}: {error['message']}")
    if "id" in card_response and _is_listed_name(model, card_response):
        return card_response
    resolved = model_names.resolve(model)
    path = resolved.find_path()
    if path is None:
        return None
    path_digest = digest_path(path)

    def has_same_model(card: dict[str, Any]) -> bool:
        """Return whether a card has the named model. Ollama models may share weights, but differ in Modelfiles."""
        return (
            card.get(PATH_DIGEST_FIELD) == path_digest
            and ollama.read_modelfile(card["id"]) == resolved.read_modelfile()
        )

    if has_same_model(card_response):
        return card_response
    cards = _get(access, "/v1/models").get("data", [])
    matches = {card["id"]: card for card in cards if has_same_model(card) and card["id"] == card["root"]}
    if len(matches) > 1:  # they may have different settings
        names = " or ".join(sorted(matches))
        raise UserError(f"the server at {access.url} has several models of {model}: give {names}")
    return next(iter(matches.values()), None)


def find_card_to_unload(access: ServerAccess, model: str) -> dict[str, Any] | None:
    """Return the same as `find_card`, or else the card of a model that only the server still knows by this name.

    A model can thus be unloaded even if its files were removed, or if an unrelated local folder has the same name.
    """
    try:
        if card := find_card(access, model):
            return card
    except UserError:  # the name of a loaded model may have become ambiguous
        cards = _get(access, "/v1/models").get("data", [])
        if loaded_cards := [card for card in cards if card["id"] == model and card["status"]["value"] == "loaded"]:
            return dict(loaded_cards[0])
        raise
    card = _get_card(access, model)
    if "id" not in card:
        return None
    return card if _is_listed_name(model, card) or model_names.resolve(model).find_path() is None else None


def _get_card(access: ServerAccess, model: str) -> dict[str, Any]:
    return _get(access, f"/v1/models/{quote(os.fsencode(model))}")


def _is_listed_name(model: str, card: dict[str, Any]) -> bool:
    names = [card["id"], card["id"].removesuffix(":latest"), *card.get("aliases", ())]
    return model.casefold() in map(str.casefold, names)


def unload(access: ServerAccess, name: str) -> None:
    """Have the server unload a model, and wait until its memory is free. Raises UserError."""
    try:
        answer = _request(access, UNLOAD_PATH, {"model": name}, UNLOAD_WAIT_S + TIMEOUT_S)
    except (OSError, HTTPException, ValueError) as error:
        raise UserError(f"the server at {access.url} does not answer ({error}): see `dspark logs`") from None
    if error_fields := answer.get("error"):
        raise UserError(f"{access.url}: {error_fields['message']}")


def refuses_key(access: ServerAccess) -> bool:
    """Return whether the server asks for an API key that `access` lacks."""
    return bool(_get(access, "/version").get("error", {}).get("code") == "invalid_api_key")


def _get(access: ServerAccess, path: str) -> dict[str, Any]:
    """Return the body of the answer, or an empty dict if the server has just stopped."""
    try:
        return _request(access, path, None, TIMEOUT_S)
    except OSError, HTTPException, ValueError:
        return {}


def _request(access: ServerAccess, path: str, body: object, timeout_s: float) -> dict[str, Any]:
    key = (access.api_key or "").strip().encode().decode("latin-1")  # the library sends headers as Latin-1
    with http_client.request(access.url + path, body, headers={"x-api-key": key}, timeout_s=timeout_s) as answer:
        return dict(json.load(answer))
