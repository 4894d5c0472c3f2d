"""What the manual promises about names, versions, evictions and saved conversations.

Invariant: nothing here imports dspark. The meanings of the names are tables, written from `docs/reference/models.md`
and `docs/guides/several-models.md`.
"""

import json
from dataclasses import dataclass, field

from tests.lab.differential.serving.model_files import LONG_CONTEXT_TOKENS, SHORT_CONTEXT_TOKENS, StoredModel

INSTRUCT = "HuggingFaceTB/SmolLM2-360M-Instruct"
BASE = "HuggingFaceTB/SmolLM2-360M"
PARROT = "acme/Parrot-1B-Instruct"

MODELS = {
    "alpha": ("models/alpha", LONG_CONTEXT_TOKENS),
    "beta": ("models/beta", SHORT_CONTEXT_TOKENS),
    "parrot": ("disk/tuned", LONG_CONTEXT_TOKENS),
    INSTRUCT: ("hf/hub/models--HuggingFaceTB--SmolLM2-360M-Instruct", SHORT_CONTEXT_TOKENS),
    BASE: ("hf/hub/models--HuggingFaceTB--SmolLM2-360M", LONG_CONTEXT_TOKENS),
    PARROT: ("hf/hub/models--acme--Parrot-1B-Instruct", SHORT_CONTEXT_TOKENS),
}
"""Each model's folder and context length, by the name under which the gateway lists it."""

GATEWAY_CONFIG = {
    "all-models": True,
    "models-dir": "models",
    "models": {"parrot": {"target": "disk/tuned", "served-model-name": ["assistant"]}},
}

_HUB_NAMES = {
    INSTRUCT: INSTRUCT,
    "smollm2:360m": INSTRUCT,  # the catalog's name, although it also fits the base model
    BASE: BASE,
    PARROT.lower(): PARROT,
    "parrot:1b": PARROT,
}
_PATHS = {"models/alpha": "alpha", "models/beta": "beta", "disk/tuned": "parrot"}
_GATEWAY_NAMES = {"alpha": "alpha", "beta": "beta", "BETA": "beta", "parrot": "parrot", "assistant": "parrot"}

MEANINGS_IN_REQUESTS = _HUB_NAMES | _GATEWAY_NAMES
"""The listed name of the model that each name means in a request to the gateway."""
MEANINGS_IN_COMMANDS = _HUB_NAMES | _PATHS | {"parrot": PARROT}
"""The same for `serve`, and for a `run` that starts a private server. Only there is `parrot` a short name."""
MEANINGS_BESIDE_GATEWAY = MEANINGS_IN_COMMANDS | _GATEWAY_NAMES
"""The same for a `run` that may ask the gateway, whose own names come first."""


@dataclass(frozen=True)
class Outcome:
    """The `text` of an answer, or None if the request or the command has failed. `details` is for the report."""

    text: str | None
    details: str

    @property
    def is_context_full(self):
        """Whether a running model has refused a single question, because its resumed conversation does not fit."""
        return "conversation does not fit" in self.details


@dataclass(frozen=True)
class Expectation:
    """The `letters` of the versions that may answer, and whether a failure is right too."""

    letters: frozenset[str]
    may_fail: bool


@dataclass
class Conversation:
    """What the file of a saved conversation must hold."""

    model: StoredModel
    system: str | None
    turns: list[tuple[str, str]]
    stored_model_fields: tuple[str, str | None] | None = None
    """The file's `model` and `target`, as they were first saved."""


@dataclass
class Reference:
    """The models on disk, the versions that servers may have loaded, and the saved conversations."""

    models: dict[str, StoredModel]
    in_gateway: dict[StoredModel, int] = field(default_factory=dict)
    """For each model that the gateway has loaded, the index of the oldest version that this can be."""
    in_single_server: dict[StoredModel, str] = field(default_factory=dict)
    """The model of the running single server, if there is one, with the letter that it has loaded."""
    conversations: dict[str, Conversation] = field(default_factory=dict)

    def expect_from_disk(self, model):
        """Return what a server must answer that starts now."""
        if model.is_intact:
            return Expectation(frozenset(model.letters[-1]), may_fail=False)
        return Expectation(frozenset(), may_fail=True)

    def expect_from_gateway(self, model, has_read_card):
        """Return what the gateway must answer. It need not notice an update before a client reads the model's card."""
        if model not in self.in_gateway or (model.is_intact and has_read_card):
            return self.expect_from_disk(model)
        return Expectation(frozenset(model.letters[self.in_gateway[model] :]), may_fail=not model.is_intact)

    def expect_from_run(self, model):
        """Return what `run` must print. It takes a server's older files only if the disk has none that work."""
        expected = self.expect_from_gateway(model, has_read_card=True)
        if model.is_intact or model not in self.in_single_server:
            return expected
        return Expectation(expected.letters | {self.in_single_server[model]}, may_fail=True)

    def check_answer(self, model, expected, outcome, token_count):
        """Check that the right version of the right model has given the whole answer, or that none could."""
        if outcome.text is None:
            is_full = model.context_tokens == SHORT_CONTEXT_TOKENS and outcome.is_context_full
            assert expected.may_fail or is_full, f"{model.name} is intact, but has not answered: {outcome.details}"
            return
        authors = [other for other in self.models.values() if set(outcome.text) & set(other.letters)]
        assert authors == [model], f"another model has answered for {model.name}: {outcome}"
        assert set(outcome.text) <= expected.letters, f"a wrong version of {model.name} has answered: {outcome}"
        assert outcome.text == outcome.text[0] * token_count, f"the answer has not {token_count} tokens: {outcome}"

    def check_evictions(self, model, has_answered, loaded_names, models_max):
        """Check which other models a request for `model` has cost their places. `loaded_names` are those after it."""
        others = {other.name for other in self.in_gateway if other is not model}
        evicted = others - loaded_names
        assert has_answered or not evicted, f"{model.name} could not start, but has evicted {evicted}"
        missing_places = max(len(others) + 1 - models_max, 0)
        assert len(evicted) <= missing_places, f"{model.name} has evicted {evicted} without need"
        assert len(loaded_names) <= models_max, f"too many models are loaded: {loaded_names}"

    def note_loaded(self, loaded_names):
        """Take over which models the gateway has loaded. Any new one has read the files that are on disk now."""
        loaded = [self.models[name] for name in loaded_names]
        self.in_gateway = {model: self.in_gateway.get(model, len(model.letters) - 1) for model in loaded}

    def check_conversations(self, folder):
        """Check that each saved conversation has exactly the changes that its user has asked for."""
        assert {file.stem for file in folder.glob("*.json")} == set(self.conversations)
        for name, expected in self.conversations.items():
            stored = json.loads((folder / f"{name}.json").read_text())
            model_fields = (stored["model"], stored["target"])
            expected.stored_model_fields = expected.stored_model_fields or model_fields
            assert model_fields == expected.stored_model_fields, f"the model of {name} has changed"
            assert stored["history"]["system"] == expected.system, f"the system prompt of {name} has changed"
            turns = [(turn["question"]["text"], turn["answer"]) for turn in stored["history"]["turns"]]
            assert turns == expected.turns, f"the turns of {name} differ"
