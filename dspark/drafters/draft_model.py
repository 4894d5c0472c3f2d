"""Drafts with a separate, smaller language model, as vLLM's `draft_model` method does.

The draft model may be any model that dspark can serve, with the target's tokenizer or another one. This module
implements `kind.DrafterKind`: it recognises such a model, describes it to the verifier, and loads it in a worker.
`small_model/` does the drafting, and `translation/` converts between tokenizers.

A *chain* is one request's drafts in a round. A *shortlist* is the part of the vocabulary for which logits are computed.
*Guesses* are n-gram predictions of the draft model's next tokens, which let one of its passes give several drafts. To
*work ahead* is to draft the next round while the target verifies this one.
"""

import logging
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from copy import replace
from pathlib import Path
from typing import TYPE_CHECKING, cast

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

from dspark.drafters.blocks.drafter_layouts import LAYOUTS
from dspark.drafters.draft_window import limit_to_window
from dspark.drafters.kind import Drafter, LoadSettings, RequiredTensors, build_compatibility
from dspark.drafters.small_model.branches import MAX_TREE_TOKENS
from dspark.drafters.small_model.contexts import MAX_STATES_PER_LINE, DraftingModel, ModelContexts
from dspark.drafters.small_model.drafter import GPU_PREFILL_CHUNK_TOKENS, ModelDrafter
from dspark.drafters.small_model.ngram_guesses import NgramGuesser
from dspark.drafters.small_model.shortlist import Shortlists, SlotShortlists
from dspark.drafters.translation.drafter import TranslatingDrafter
from dspark.drafters.translation.frames import turns_of
from dspark.drafters.translation.view import WordTranslator
from dspark.drafters.translation.vocabulary import TranslationVocabulary
from dspark.hub import hub
from dspark.hub.model_files import OnlyGgufError, read_model_config
from dspark.models import families
from dspark.models.config import DecoderConfig, ModelConfigError, TargetSizes
from dspark.models.engines import register
from dspark.models.engines.engine import ModelEngine, ModelEngineOptions
from dspark.models.engines.footprint import Footprint
from dspark.models.engines.shares import RankShare
from dspark.models.files.target_source import TargetSource
from dspark.models.files.weight_files import DRAFTER_PREFIX, TOWER_PREFIX, is_gguf
from dspark.models.segments import Target
from dspark.targets import identity, token_table
from dspark.targets.outline import TargetOutline
from dspark.targets.source import EMBEDDED, LocatedTarget, locate, open_target
from dspark.targets.token_table import TokenTable
from dspark_proto import Compatibility

if TYPE_CHECKING:
    from dspark.models.engines.packed.target import PackedTarget

logger = logging.getLogger(__name__)

METHOD = "draft_model"
MAX_DEPTH = 16
DEFAULT_DRAFT_WINDOW = 768
"""The default number of a text's tokens that the draft model reads (`draft_window.py`).

A larger window adds few accepted drafts. After this window slides, the tokens to recompute are few enough for one round
(`small_model.drafter.ROUND_BACKLOG`), so no round goes without drafts.
"""
STOP_BELOW = 0.4
"""A chain ends once the probability that all of it is accepted falls below this, since each draft costs a pass."""
NGRAM_STOP_BELOW = 0.3
"""The value of `STOP_BELOW` when n-gram guesses save about a quarter of the passes."""
TRANSLATED_STOP_BELOW = 0.55
"""The value of `STOP_BELOW` for another tokenizer, where a draft takes more passes and is accepted less often."""
SHORTLIST = 65_536
"""The default number of leading ids in a shortlist.

It is larger than an MTP head's, because the LM head takes a smaller share of a draft model's pass, while a missing
token costs as much.
"""
PHRASES_FOLDER = Path(__file__).parents[1] / "checkpoints" / "smollm2-360m-instruct"
"""The shipped DSpark drafter whose corpus of answers (its *phrases*) is used for n-gram guesses."""
PHRASES_TOKENIZER_HASH = bytes.fromhex("c064be545cb64b07d98971126fb7199fe7b55c348bd0769e37e7eacc1b517f2a")
"""The vocabulary of those phrases, which all sizes of SmolLM2 share."""
_FILLER_PIECE = re.compile(rb"(\[PAD\d+\]|<unused\d+>)?")
"""The bytes of an id that only pads a vocabulary, as converters spell it. Control tokens, with no bytes, match too."""


class ModelSpec(Struct, frozen=True):
    """The `DrafterSpec` of a draft model. `shared_vocab_size` counts the leading token ids that both models have."""

    location: Path
    located: LocatedTarget
    vocab_size: int
    max_context: int
    shared_vocab_size: int = 0
    target_layer_ids: tuple[int, ...] = ()
    tap_width: int = 0
    max_depth: int = MAX_DEPTH
    default_depth: int = 8
    default_support: None = None
    sliding_window: None = None
    draft_window: int | None = DEFAULT_DRAFT_WINDOW

    @property
    def source(self) -> TargetSource:
        return self.located.source

    def footprint(self, options: ModelEngineOptions) -> Footprint:
        footprint = self.engine(options).footprint()
        states = footprint.states_per_slot + MAX_STATES_PER_LINE
        has_kv_pool = footprint.has_kv_pool and options.ranks == 1
        return limit_to_window(self, replace(footprint, states_per_slot=states, has_kv_pool=has_kv_pool))

    def download(self) -> None:
        with _reworded_errors(self.location):
            self.located.download()

    def required_tensors(self, target: TargetOutline) -> RequiredTensors:
        self.download()
        turns = turns_of(register.read_tokenizer(self.source))
        return RequiredTensors(
            self.source.path, lambda name: not name.startswith((DRAFTER_PREFIX, TOWER_PREFIX)), turns=turns
        )

    def has_tokens_of(self, target: TargetOutline, tokenizer_hash: bytes) -> bool:
        """Return whether the drafter has the target's vocabulary, so that its drafts need no translation.

        Raises ModelConfigError if translation is needed but impossible.
        """
        with _reworded_errors(self.location), self.located.files.naming_repository_in_errors():
            draft_table = token_table.of_draft_model(self.source)
        return draft_table.digest == tokenizer_hash or not _differing_table(self.location, draft_table, target)

    def compatibility(self, target: TargetOutline, tokenizer_hash: bytes) -> Compatibility:
        has_same_vocab = self.has_tokens_of(target, tokenizer_hash)
        self.download()
        self.source.digest_whole_files = target.digest_whole_files
        draft_vocab_size = self.shared_vocab_size if has_same_vocab else self.vocab_size
        draft_ids_hash = identity.token_map_hash(np.arange(draft_vocab_size))
        return build_compatibility(self, target, tokenizer_hash, self.source.identity(), draft_ids_hash)

    def engine(self, options: ModelEngineOptions) -> ModelEngine:
        """Return the engine that a worker with these options would choose. Raises ModelConfigError."""
        with self.located.files.naming_repository_in_errors():
            return _choose_engine(self.source, options)


def is_gguf_name(where: str) -> bool:
    """Return whether the path or hub name `where` means a GGUF, or a repository that has only GGUFs."""
    path = hub.on_disk(where)
    looks_like_gguf = is_gguf(path) if path else (where.endswith(".gguf") or ":" in where)
    if looks_like_gguf:
        return True
    try:
        read_model_config(where)
    except ModelConfigError as error:
        return isinstance(error, OnlyGgufError)
    return False


def claims(where: str) -> bool:
    if where == EMBEDDED or is_gguf_name(where):
        return True
    try:
        raw = read_model_config(where)
    except ModelConfigError:
        return False
    # A model of a known family is claimed even where every engine refuses it, so that `read` gives their reasons.
    for check in (families.of_directory, register.check_config):
        with suppress(ModelConfigError):
            check(raw)
            return not LAYOUTS.keys() & raw.keys()
    return False


def read(where: str, target: DecoderConfig | TargetSizes) -> ModelSpec:
    with _reworded_errors(where):
        located = locate(where)
        with located.files.naming_repository_in_errors():
            description = register.choose(located.source, ModelEngineOptions()).description
            if not located.files.is_whole:
                token_table.of_draft_model(located.source)
    shared_vocab_size = min(description.vocab_size, target.vocab_size)
    return ModelSpec(Path(where), located, target.vocab_size, description.max_context, shared_vocab_size)


def load(location: Path, target: TargetOutline, loading: LoadSettings) -> Drafter:
    engine = _choose_engine(open_target(location.as_posix()), loading.options)
    description = engine.description
    capacity = _slot_capacity(engine, loading)
    with _reworded_errors(location):
        draft_table = token_table.of_draft_model(engine.source)
    translator = _translator(location, engine, draft_table, target, loading.turns)
    default_stop_below = TRANSLATED_STOP_BELOW if translator else STOP_BELOW
    stop_below = default_stop_below if loading.stop_below is None else loading.stop_below
    shared_vocab_size = min(description.vocab_size, target.config.vocab_size)
    is_on_gpu = engine.name == "torch" and loading.device != "cpu"
    # Ranks, working ahead, translation and saved states would each need the host at every pass.
    if is_on_gpu and not (loading.group or loading.work_ahead or translator or description.saves_states):
        from dspark.drafters.small_model.on_device import DeviceModelDrafter, load_decoder

        if decoder := load_decoder(engine.source, loading, capacity):
            return DeviceModelDrafter(decoder, shared_vocab_size, loading.slots, capacity, stop_below, MAX_DEPTH)
    model = _load_model(engine, loading)
    # Whether the model keeps only sliding windows depends on the capacity, so take the loaded model's description.
    # On a rank, however, that describes only a shard of the vocabulary.
    description = replace(cast(Target, model).description, vocab_size=description.vocab_size)
    if loading.group is not None:
        from dspark.drafters.small_model.sharded import ShardedModel  # a single rank starts sooner without it

        model = ShardedModel(loading.group, model, description.vocab_size)
    eos_ids = (*description.eos_ids, *draft_table.eos_ids) if description.saves_states else None
    contexts = ModelContexts(
        model,
        loading.slots,
        capacity,
        rollback=description.rollback,
        window=description.window,
        copies_prefixes=description.copies_prefixes,
        eos_ids=eos_ids,
        pool=loading.kv_cache_tokens,
        tree_capacity=_count_positions(engine, loading) if description.computes_trees else 0,
    )
    shortlists = None
    if takes_shortlist(engine):
        logit_count = description.vocab_size if translator else shared_vocab_size
        shortlists = _shortlists(cast("PackedTarget", model), logit_count, loading)
    # Guessed tokens are nearly free only in a memory-bound pass, and a recurrent state might not roll them back.
    is_memory_bound = takes_shortlist(engine) and description.has_constant_pass_time
    guesses_drafts = is_memory_bound and description.rollback is None
    has_corpus = guesses_drafts and draft_table.digest == PHRASES_TOKENIZER_HASH
    drafter = (
        TranslatingDrafter(contexts, translator, stop_below, shortlists)
        if translator
        else ModelDrafter(
            contexts,
            description.vocab_size,
            shared_vocab_size,
            stop_below,
            has_constant_pass_time=description.has_constant_pass_time,
            shortlists=shortlists,
            ngram_stop_below=NGRAM_STOP_BELOW if has_corpus and loading.stop_below is None else None,
        )
    )
    # A wrong guess is rolled back together with the previous round, which a recurrent state has already absorbed.
    drafter.works_ahead = description.rollback is None or description.window > 0
    drafter.guesses_drafts = guesses_drafts
    if has_corpus:
        drafter.ngram_guesser = NgramGuesser(lambda: _read_corpus(description.vocab_size))
    if is_on_gpu:
        drafter.prefill_chunk_tokens = GPU_PREFILL_CHUNK_TOKENS
    return drafter


def sizes(location: Path) -> DecoderConfig:
    return open_target(location.as_posix()).config


def follow(location: Path, target: TargetOutline, loading: LoadSettings) -> None:
    from dspark.drafters.small_model.sharded import ShardedModel

    assert loading.group is not None
    engine = _choose_engine(open_target(location.as_posix()), loading.options)
    ShardedModel(loading.group, _load_model(engine, loading), engine.description.vocab_size).follow()


def takes_shortlist(engine: ModelEngine) -> bool:
    """Return whether a draft model on this engine can compute a part of its logits."""
    return engine.name == "packed" and engine.options.ranks == 1


def _shortlists(model: PackedTarget, vocab_size: int, loading: LoadSettings) -> SlotShortlists | None:
    """Return the model's shortlists, or None if each would be the whole vocabulary."""
    leading_ids = SHORTLIST if loading.shortlist is None else loading.shortlist
    if not 0 < leading_ids < vocab_size:
        return None
    shortlists = Shortlists(vocab_size, leading_ids, falls_back=True)
    return SlotShortlists(shortlists, lambda shortlist: model.restrict_logits(shortlist.ids))


def _read_corpus(vocab_size: int) -> NDArray[np.int32]:
    """Return the tokens of the shipped phrases, or none if their file is missing or damaged."""
    from dspark.drafters.blocks import phrases  # only the first guess needs it

    try:
        shipped_phrases = phrases.read(PHRASES_FOLDER, vocab_size)
    except ModelConfigError as error:
        logger.warning("drafting will be slower: %s", error)
        shipped_phrases = None
    return shipped_phrases.corpus if shipped_phrases else np.empty(0, np.int32)


def _translator(
    location: Path,
    engine: ModelEngine,
    draft_table: TokenTable,
    target: TargetOutline,
    turns: tuple[str, ...] | None,
) -> WordTranslator | None:
    """Return a translator between the two vocabularies, or None if they are the same."""
    if (target_table := _differing_table(location, draft_table, target)) is None:
        return None
    target_tokenizer = target_table if target_table.word_splitter_json else target.tokenizer()
    assert not isinstance(target_tokenizer, bytes)
    with _reworded_errors(location):
        draft_tokenizer = register.read_tokenizer(engine.source)
    return WordTranslator(
        TranslationVocabulary(target_tokenizer, target.config.vocab_size),
        TranslationVocabulary(draft_tokenizer, engine.description.vocab_size),
        turns,
    )


def _differing_table(location: Path, draft_table: TokenTable, target: TargetOutline) -> TokenTable | None:
    """Return the target's vocabulary, or None if the drafter has the same. Raises ModelConfigError.

    Sizes of one family pad their vocabularies differently, and later releases add a few tokens at the end.
    """
    target_table = token_table.of_target(target)
    if draft_table.digest == target_table.digest:
        return None
    if target_table.pieces:
        pairs = zip(draft_table.pieces, target_table.pieces, strict=False)
        differing = ((draft_piece, target_piece) for draft_piece, target_piece in pairs if draft_piece != target_piece)
        if all(
            _FILLER_PIECE.fullmatch(draft_piece) or _FILLER_PIECE.fullmatch(target_piece)
            for draft_piece, target_piece in differing
        ):
            return None
        if target_table.file_digest is None:  # otherwise a worker would have only the file's digest, and no vocabulary
            return target_table
    raise ModelConfigError(
        f"the draft model {location} has another tokenizer than the target {target.name}, which has no tokenizer.json "
        'to translate its drafts with: name a model of the target\'s family, or use {"method": "suffix"}'
    )


def _choose_engine(source: TargetSource, options: ModelEngineOptions) -> ModelEngine:
    """Choose the draft model's engine. `--quantization` and `--kv-cache-dtype` apply to the target only."""
    with _reworded_errors(source.path):
        return register.choose(source, replace(options, quantization="none", kv_cache_dtype="auto", role="draft model"))


def _slot_capacity(engine: ModelEngine, loading: LoadSettings) -> int:
    """Return the positions that a slot needs: its context, one round, and a second round for working ahead."""
    return min(loading.max_context + 2 * (MAX_DEPTH + 1), engine.description.max_context)


def _count_positions(engine: ModelEngine, loading: LoadSettings) -> int:
    """Return the positions to load the model for. The packed engine takes memory only for those that it writes."""
    tree_tokens = MAX_TREE_TOKENS if engine.name == "packed" and loading.group is None else 0
    return min(_slot_capacity(engine, loading) + tree_tokens, engine.description.max_context)


def _load_model(engine: ModelEngine, loading: LoadSettings) -> DraftingModel:
    """Load this rank's shard of the model."""
    share = RankShare.of(engine.source.config, loading.group) if loading.group else None
    return engine.load(_count_positions(engine, loading), share)


@contextmanager
def _reworded_errors(where: object) -> Iterator[None]:
    """Reword the loaders' errors, which speak of `--target`, so that they name the draft model."""
    try:
        yield
    except ModelConfigError as error:
        text = error.rename_option("--target")
        message = text if str(where) in text else f"{where}: {text}"
        raise ModelConfigError(f"the draft model {message}") from None
