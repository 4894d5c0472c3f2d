"""Gives the replicas behind one URL (an *endpoint*) the same context length and the same type of KV cache.

Left alone, each replica would choose both from its own free memory. A prompt would then fit only some replicas, and a
running request could not fail over. So a new replica is started with `ReplicaKvAdvice`: the settings of the running
replicas, or their URLs. The new replica fits its number of concurrent requests and its prefix cache to its memory
instead. A replica's *facts* are the JSON object `engine` in its answer to /ready.

Invariants:

- An option that the user has given wins.
- Advice is binding only for a replica that has served the same weights with those values. Any other replica falls back
  to what fits, so advice never prevents a first start. Its supervisor then lowers the others to match.
"""

import json
import os
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from copy import replace
from dataclasses import asdict, dataclass
from http.client import HTTPException
from typing import TYPE_CHECKING, Any

import msgspec

from dspark.app.console import say
from dspark.errors import UserError
from dspark.models.identity import WEIGHTS
from dspark.process import http_client
from dspark.process.access import status_token
from dspark.startup.request import AUTO, given_or
from dspark.startup.settings import ModelOptions

if TYPE_CHECKING:
    from dspark.startup.pair import ModelPair
    from dspark.startup.plan import MemoryPlan

    Planner = Callable[[ModelPair, ModelOptions, Callable[[str], None]], tuple[ModelPair, MemoryPlan]]

VARIABLE = "DSPARK_COMMON_KV_CACHE"
"""The environment variable that carries the advice, as JSON."""
PEER_TIMEOUT_S = 2.0
MAX_PEER_URLS = 8
"""This bounds the delay of a start while the other hosts are down."""


@dataclass(frozen=True, slots=True)
class KvSettings:
    """The two choices of the memory planner that clients can notice."""

    context_tokens: int
    is_int8: bool

    @classmethod
    def of(cls, facts: Mapping[str, Any]) -> KvSettings | None:
        """Return the settings in the `facts` of a replica's /ready, or None if it does not report them."""
        if "max_context" not in facts or "kv_cache_dtype" not in facts:
            return None
        return cls(facts["max_context"], facts["kv_cache_dtype"] == "int8")

    def __str__(self) -> str:
        context = f"a context of {self.context_tokens:,} tokens"
        return f"{context} and an 8-bit KV cache" if self.is_int8 else context


def find_common(all_facts: Iterable[Mapping[str, Any]]) -> KvSettings | None:
    """Return the settings for which all these replicas have memory, or None if none reports any."""
    reported_settings = [settings for facts in all_facts if (settings := KvSettings.of(facts))]
    if not reported_settings:
        return None
    return KvSettings(
        min(replica_settings.context_tokens for replica_settings in reported_settings),
        any(replica_settings.is_int8 for replica_settings in reported_settings),
    )


@dataclass(frozen=True, slots=True)
class ReplicaKvAdvice:
    """What a starting replica is told of the other replicas of its endpoint.

    Attributes:
        settings: the settings of the other replicas.
        binding_for: the digest of the weights that this replica served earlier with the same settings. If it loads
            these weights again, it keeps the settings however little memory is free.
        peer_urls: the replicas to ask instead, where no supervisor knows the settings.
        predecessor_ram_bytes: the RAM of the replica that this one replaces, which still runs.
    """

    settings: KvSettings | None = None
    binding_for: str | None = None
    peer_urls: tuple[str, ...] = ()
    predecessor_ram_bytes: int = 0

    @classmethod
    def from_facts(cls, peers: Iterable[Mapping[str, Any]], earlier: Mapping[str, Any]) -> ReplicaKvAdvice:
        """Build advice from the facts of the running `peers` and of this replica's previous process (`earlier`)."""
        common_settings = find_common(peers)
        if common_settings is None:  # all replicas may be restarting, each with its previous settings
            return cls(KvSettings.of(earlier))
        had_same_settings = common_settings == KvSettings.of(earlier)
        return cls(common_settings, binding_for=earlier.get(WEIGHTS.fact) if had_same_settings else None)

    @classmethod
    def read(cls, environment: Mapping[str, str] = os.environ) -> ReplicaKvAdvice:
        """Return the advice in this process's environment. Raises UserError."""
        try:
            return msgspec.json.decode(environment.get(VARIABLE) or "{}", type=cls)
        except ValueError:
            raise UserError(f"{VARIABLE} is not as the launcher sets it: remove it from the environment") from None

    def as_variables(self) -> dict[str, str]:
        """Return the environment variable that carries this advice to a replica, or none if there is no advice."""
        fields = {name: value for name, value in asdict(self).items() if value}
        return {VARIABLE: json.dumps(fields, separators=(",", ":"))} if fields else {}


def plan_like_peers(
    make_plan: Planner, pair: ModelPair, request: ModelOptions, advice: ReplicaKvAdvice
) -> tuple[ModelPair, MemoryPlan]:
    """Plan the memory with the advised settings, unless the user has set them or they do not fit. Raises UserError."""
    settings = advice.settings or _ask_peers(advice.peer_urls, pair)
    if settings is None:
        return make_plan(pair, request, say)
    if settings.is_int8 and request.kv_cache_dtype == "auto":
        pair = _with_int8_kv_cache(pair)
        request = replace(request, kv_cache_dtype="int8")
    same_context_request = request
    model_tokens = pair.engine.description.max_context
    longest_tokens = min(model_tokens, given_or(request.kv_cache_tokens, model_tokens))
    if request.max_context is AUTO and settings.context_tokens <= longest_tokens:
        same_context_request = replace(request, max_context=settings.context_tokens)
    same_settings_request = same_context_request
    if request.kv_cache_dtype == "auto":  # the peers have 16 bits, so the planner must not choose 8
        same_settings_request = replace(same_context_request, kv_cache_dtype="f16")
    if same_settings_request == request:
        return make_plan(pair, request, say)

    announcement = f"planning for {settings}, like the endpoint's other replicas"
    if advice.binding_for and advice.binding_for == _digest_weights(pair):
        say(announcement)
        return make_plan(pair, same_settings_request, say)
    # Try both advised settings first, and then only the advised context.
    for trial_request in dict.fromkeys((same_settings_request, same_context_request)):
        lines = [announcement] if trial_request == same_settings_request else []
        with suppress(UserError):
            fitted_pair, plan = make_plan(pair, trial_request, lines.append)
            if plan.fits:
                say(*lines)
                return fitted_pair, plan
    say(f"warning: the endpoint's other replicas have {settings}, for which this one has too little memory")
    return make_plan(pair, request, say)


def _ask_peers(urls: Iterable[str], pair: ModelPair) -> KvSettings | None:
    """Return the settings of the first replica that serves the same weights."""
    headers = {status_token.HEADER: status_token.for_this_process()}
    for url in urls:
        with suppress(OSError, HTTPException, ValueError, KeyError, TypeError):  # it is down, or no dspark verifier
            with http_client.request(f"{url}/ready", headers=headers, timeout_s=PEER_TIMEOUT_S) as answer:
                facts = json.load(answer)["engine"]
            if facts[WEIGHTS.fact] == _digest_weights(pair):
                return KvSettings.of(facts)
    return None


def _digest_weights(pair: ModelPair) -> str | None:
    """Return the digest of the target's weights, or None if they have yet to be downloaded."""
    return pair.engine.source.weights_digest() if pair.target.located.files.is_whole else None


def _with_int8_kv_cache(pair: ModelPair) -> ModelPair:
    """Return the pair with an 8-bit KV cache if it can have one. With several ranks it cannot: they would not be told.

    The memory planner chooses that only for the packed engine, but a user may have given it to a replica on any engine.
    """
    from dspark.startup import steps

    engine = pair.engine
    if engine.options.process_count == 1:
        options = replace(engine.options, engine=engine.name, kv_cache_dtype="int8")
        with suppress(UserError):
            return replace(pair, target=steps.describe(pair.target.located, options))
    return pair
