"""Keeps the replies of two models out of one output of `dspark run-batch`.

Each reply is stored with the identity that its server has reported. A server may have several models, so identities
are compared for each model *name*: that in a reply, and `DEFAULT_MODEL` for a request that names none.

Invariants:

- A run sends no line before each name in the output is known to stand for the same model as before.
- A reply of another model is never stored, even if the model changes during the run.
- Only names can be compared for a server that reports no identity, such as vLLM.
"""

import json
from collections import defaultdict
from dataclasses import dataclass, field
from http import HTTPStatus

from dspark.errors import UserError
from dspark.models.identity import ModelIdentity, describe_difference
from dspark.offline.engine_client import EngineClient, InProcessReply, InProcessRequest
from dspark.offline.run_batch.input_file import BatchLine
from dspark.offline.run_batch.output_file import OutputFile, StoredReply, read_scores
from dspark.offline.run_batch.server_client import ServerClient

DEFAULT_MODEL = ""


@dataclass(slots=True)
class _History:
    """What the stored replies say of the model that one name has stood for."""

    identities: set[str] = field(default_factory=set)
    """The texts of their identities. The empty text stands for replies without one, as those of 0.10.0 are."""
    fingerprints: set[str] = field(default_factory=set)
    """The `system_fingerprint`s of the replies without an identity."""
    scored_line: BatchLine | None = None
    """A line whose reply has no identity, but has vectors or scores."""
    is_checked: bool = True
    """Whether the stored replies, if there are any, have been compared with the model that answers now."""

    def is_comparable_with(self, identity: str) -> bool:
        """Return whether a stored reply has an identity as this text does, or lacks one as it does."""
        return any(bool(stored) == bool(identity) for stored in self.identities)


class ModelGuard:
    """Compares the model that answers with the model whose replies are in `output`. Its methods raise UserError."""

    def __init__(self, output: OutputFile) -> None:
        self._output = output
        self._histories: defaultdict[str, _History] = defaultdict(_History)
        self._default_name: str | None = None
        """The `model` in the replies to the requests that name none."""

    def add_stored(self, reply: StoredReply, line: BatchLine | None) -> None:
        """Take note of an earlier run's reply. `line` is its request, if this run's input has that."""
        is_to_default = line is not None and not line.model
        if is_to_default:
            self._default_name = self._default_name or reply.model
        names = {reply.model or (line.model if line else None)}
        if is_to_default or reply.options_digest:  # an engine of `--model` has no other model
            names.add(DEFAULT_MODEL)
        for name in names:
            if name is None:
                continue
            history = self._histories[name]
            history.is_checked = False
            history.identities.add(reply.identity)
            if not reply.identity and reply.fingerprint:
                history.fingerprints.add(reply.fingerprint)
            if not reply.identity and reply.has_scores:
                history.scored_line = history.scored_line or line

    def check_server(self, client: EngineClient | ServerClient, *, has_pending_lines: bool) -> None:
        """Ask for the model of each name in the output, and raise UserError unless it is the same as before."""
        for name, history in self._histories.items():
            probe = _ask(client, "/tokenize", name, prompt="a")
            if probe.status != HTTPStatus.OK:  # the name has no model now, and `check_reply` sees if that changes
                continue
            self._compare(history, probe.identity)
            history.is_checked = True
            is_known = history.is_comparable_with(probe.identity) or self._is_recognised(client, name, history)
            if has_pending_lines and not is_known:
                raise self._explain_unknown_model()

    def check_reply(self, line: BatchLine, reply: InProcessReply) -> None:
        """Raise UserError if a new reply is from another model than the earlier replies under its names."""
        if reply.status != HTTPStatus.OK:
            return
        answering_name = str(reply.body.get("model") or "") if isinstance(reply.body, dict) else ""
        for name in {line.model, answering_name or line.model}:
            history = self._histories[name]
            if not (history.is_checked or history.is_comparable_with(reply.identity)):
                raise self._explain_unknown_model()
            self._compare(history, reply.identity)
            history.identities.add(reply.identity)
        if answering_name and not line.model:
            self._default_name = self._default_name or answering_name
            if answering_name != self._default_name and not reply.identity:
                raise UserError(
                    f"{self._output.path} has replies of the model {self._default_name!r}, but {answering_name!r} now "
                    "answers: serve the first model again, or name another --output-file"
                )

    def _compare(self, history: _History, identity: str) -> None:
        if identity in history.identities:
            return
        if parts := describe_difference(*map(ModelIdentity.parse, (identity, *history.identities))):
            raise UserError(
                f"{self._output.path} has replies of another model than the one that answers now: their {parts} "
                "differ. Bring the first model back, or name another --output-file"
            )

    def _explain_unknown_model(self) -> UserError:
        return UserError(
            f"{self._output.path} has replies that cannot be shown to be from the model that answers now, because they "
            "or the server have no identity: go on with the release and the options that wrote them, or give the "
            "missing lines another --output-file"
        )

    def _is_recognised(self, client: EngineClient | ServerClient, name: str, history: _History) -> bool:
        """Return whether replies without an identity are from the model that has this name now.

        A text tells that by its fingerprint. Vectors and scores tell it by being computed again with the same bits.
        """
        if history.fingerprints:
            from dspark_spark.http.settings import fingerprint

            probe = _ask(client, "/v1/completions", name, prompt="a", max_tokens=1)
            version = str(probe.body.get("system_fingerprint")).removeprefix("dspark-").rpartition("-")[0]
            identity = ModelIdentity.parse(probe.identity)
            expected = {fingerprint(version, identity, stored.rpartition("-")[2]) for stored in history.fingerprints}
            return expected == {probe.body.get("system_fingerprint")}
        if line := history.scored_line:
            repeated = _exchange_one(client, InProcessRequest(line.route, line.body))
            return read_scores(repeated.body) == read_scores(self._output.read_body(line))
        return False


def _ask(client: EngineClient | ServerClient, path: str, name: str, **fields: object) -> InProcessReply:
    return _exchange_one(client, InProcessRequest(path, json.dumps(fields | ({"model": name} if name else {}))))


def _exchange_one(client: EngineClient | ServerClient, request: InProcessRequest) -> InProcessReply:
    replies: list[InProcessReply] = []
    client.exchange([(0, request)], lambda _, reply: replies.append(reply))
    return replies[0]
