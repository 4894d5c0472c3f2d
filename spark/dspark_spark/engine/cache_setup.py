"""Sizes and creates an engine's KV cache, prefix cache and draft contexts, from its settings and its models.

A request's *draft context* is what its drafter reads: its tokens, or its *taps*, which are hidden states of the target.
A prefix cache hit computes no taps, so taps are cached for as many tokens as KV entries are. The *RAM tier* is the part
of the prefix cache that holds offloaded prefixes.
"""

from copy import replace

from dspark.drafters.draft_window import max_cached_taps
from dspark.models.description import ModelDescription
from dspark.models.saved import pool_slack
from dspark.models.segments import Target
from dspark.startup.cache_limits import CacheLimits
from dspark.startup.speculative import ResolvedDrafter
from dspark_spark.drafting.source import DraftSource
from dspark_spark.engine.cache.config import CacheConfig
from dspark_spark.engine.cache.prefix_cache import PrefixCache
from dspark_spark.engine.cache.ram_tier import MAX_OFFLOADED_TEXTS
from dspark_spark.engine.cache.state_cache import StateCache
from dspark_spark.engine.cache.window_cache import WindowCache
from dspark_spark.engine.draft_contexts import DraftContexts
from dspark_spark.engine.settings import EngineSettings
from dspark_spark.engine.text import EngineTokenizer


def configure_cache(
    settings: EngineSettings, target: ModelDescription, drafter_depth: int, max_drafts: int
) -> CacheConfig:
    """Return the sizes of the caches. `max_drafts` is the most drafts of a round, from a drafter or prompt lookup."""
    enabled = settings.enable_prefix_caching and target.copies_prefixes
    can_offload = enabled and (target.saves_prefixes or target.saves_states)
    return CacheConfig(
        slots=settings.slots,
        slot_tokens=settings.max_context + drafter_depth + 1,  # drafts write KV entries past the committed length
        enabled=enabled,
        max_num_batched_tokens=settings.max_num_batched_tokens,
        ram_bytes=int((settings.prefix_cache_gib or 0) * 2**30) if can_offload else 0,
        kv_cache_tokens=settings.kv_cache_tokens,
        max_drafts=max_drafts,
        piece_tokens=settings.transfer_piece_tokens,
    )


def limit_cache(config: CacheConfig, limits: CacheLimits) -> CacheConfig:
    """Return `config` reduced to the `limits`, which the memory of the target's current machines sets."""
    kv_cache_tokens = config.kv_cache_tokens
    if limits.kv_cache_tokens < (kv_cache_tokens or config.slots * config.slot_tokens):
        kv_cache_tokens = limits.kv_cache_tokens
    return replace(
        config,
        slots=min(config.slots, limits.slots),
        kv_cache_tokens=kv_cache_tokens,
        ram_bytes=min(config.ram_bytes, limits.offload_bytes),
    )


def make_cache(
    model: Target, config: CacheConfig, tokenizer: EngineTokenizer, contexts: DraftContexts | None
) -> PrefixCache:
    """Create the prefix cache that the model needs: for KV entries alone, sliding windows, or recurrent states."""
    if not (config.enabled and model.description.saves_states):
        return PrefixCache(model, config, contexts.client.taps if contexts else None)
    if model.description.window:
        return WindowCache(model, config, tokenizer, contexts)
    return StateCache(model, config, tokenizer, contexts)


def make_draft_contexts(
    settings: EngineSettings, config: CacheConfig, target: ModelDescription, drafter: ResolvedDrafter, link: DraftSource
) -> DraftContexts:
    """Create the draft contexts, with memory for the taps of all that the KV cache and the prefix cache can hold."""
    kv_cache_tokens = settings.kv_cache_tokens
    return DraftContexts(
        drafter,
        link,
        settings.slots,
        settings.max_context,
        settings.audit_rate,
        cached_positions=_count_cacheable_taps(config, settings.max_context, target, drafter),
        recurrent=target.saves_states,
        pool=kv_cache_tokens + pool_slack(settings.slots, config.max_drafts) if kv_cache_tokens else None,
    )


def _count_cacheable_taps(
    config: CacheConfig, max_context: int, target: ModelDescription, drafter: ResolvedDrafter
) -> int:
    """Return the most tokens whose taps the prefix cache can hold, for the slots and the RAM tier together."""
    if not config.enabled:
        return 0
    tokens_per_text = max_cached_taps(drafter.config, max_context, target.saves_states)
    tokens_in_slots = config.slots * tokens_per_text
    if config.kv_cache_tokens:
        tokens_in_slots = min(tokens_in_slots, config.kv_cache_tokens)
    token_bytes = target.position_bytes + 2 * drafter.config.tap_width  # taps are bf16
    tokens_in_ram_tier = min(config.ram_bytes // max(1, token_bytes), MAX_OFFLOADED_TEXTS * tokens_per_text)
    return tokens_in_slots + tokens_in_ram_tier
