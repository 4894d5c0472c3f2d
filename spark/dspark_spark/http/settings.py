"""The settings of the HTTP server, and the `system_fingerprint` that identifies its configuration.

`EndpointSettings` is one frozen value, which `build_app` and the routes read. A *gateway* forwards requests to one of
several models on one port.
"""

import hashlib
import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from msgspec import Struct

from dspark.models.identity import ModelIdentity
from dspark.models.text.readout import CHAT_READOUT, Readout
from dspark.startup.settings import HttpOptions
from dspark_spark.requests.defaults import SamplingDefaults


class ChatAdvice(Struct, frozen=True):
    """The model's recommended settings, which dspark's terminal chat and web page use."""

    sampling: dict[str, float] = {}
    """The request fields to send unless the client's user has chosen how to sample."""
    note: str | None = None
    """A line about the model, to be shown once."""
    sampling_by_reasoning: dict[str, dict[str, float]] = {}
    """The replacement for `sampling` if a request switches reasoning "on" or "off". It may be empty."""


@dataclass(frozen=True, slots=True)
class EndpointSettings:
    """The limits and identity of one HTTP server."""

    http: HttpOptions = field(default_factory=HttpOptions)
    """The access rules, limits and request defaults that the user has chosen."""
    version: str = "unknown"
    system_fingerprint: str | Callable[[], str] = "dspark"
    """The value that is sent with every completion (see `fingerprint`). It is a function if it can change."""
    identify_model: Callable[[], ModelIdentity] = ModelIdentity
    """Returns the identity of the model that answers now. That of a router or a gateway is empty."""
    identity_options: Mapping[str, str] = field(default_factory=dict)
    """The given options that change a part of the identity, by its name. The router compares only equal settings."""
    defaults: SamplingDefaults = field(default_factory=SamplingDefaults)
    """The sampling parameters of requests that leave them out."""
    chat_advice: ChatAdvice = field(default_factory=ChatAdvice)
    readout: Readout = CHAT_READOUT
    """How the decision and rerank routes get probabilities from this model, such as a reranker's yes and no tokens."""
    model_aliases: tuple[str, ...] = ()
    """Further names that a request's `model` may have."""
    model_spellings: frozenset[str] = frozenset()
    """Further accepted names, case-folded, such as the model's short name. /v1/models does not list them."""
    checks_model_names: bool = True
    """Whether a request with any other name is refused. Behind a gateway, the name has been resolved already."""
    max_body_bytes: int = 4 * 1024 * 1024
    """The size above which a request body gets status 413."""
    body_budget_bytes: int = 512 * 1024 * 1024
    """The memory of all requests in progress above which a further bulk or very large request gets status 503."""
    text_reserve_bytes: int = 256 * 1024 * 1024
    """The bytes beyond that budget that are reserved for ordinary requests (see `body_budget`)."""
    max_prompts: int = 2048
    """The limit on the prompts, inputs or documents of one request."""
    keepalive_s: float = 15.0
    """The silence in a stream after which a heartbeat is sent."""
    admission_grace_s: float = 0.02
    """How long a stream's headers wait for the engine to refuse, so that an outage is a 503 and not a broken stream."""
    retry_after_s: int = 1
    """The value of the Retry-After header of a 503."""
    limited_get_paths: tuple[str, ...] = ()
    """The paths on which a GET counts against the limits as a POST does, because it can load a model."""
    is_loopback: bool = True
    """Whether the server listens only on a loopback address."""
    router_secret: str | None = field(default=None, repr=False)
    """The secret by which a replica recognises its router. Such requests skip the callers' limits, and can resume."""
    cluster_target: str | None = None
    """The cluster file's `target`. It is set if the router itself must check that its replicas have one identity."""

    @property
    def asks_for_key(self) -> bool:
        return bool(self.http.api_key_file or self.http.api_key)

    def current_fingerprint(self) -> str:
        return self.system_fingerprint if isinstance(self.system_fingerprint, str) else self.system_fingerprint()


def digest_settings(facts: Mapping[str, object]) -> str:
    """Return 12 hex digits that stand for these JSON values, such as dtype, kernels and depth, in any order."""
    text = json.dumps(facts, sort_keys=True, separators=(",", ":"))
    return hashlib.sha256(text.encode()).hexdigest()[:12]


def fingerprint(version: str, identity: ModelIdentity, settings_digest: str) -> str:
    """Return `dspark-<version>-<12 hex digits>`, which stands for a model and all settings that can change an answer.

    `settings_digest` is from `digest_settings`. It was the whole fingerprint of 0.10.0, so `dspark run-batch` can tell
    with this function whether a stored reply of that release is from the model that answers today.
    """
    return f"dspark-{version}-{digest_settings({'identity': str(identity), 'settings': settings_digest})}"
