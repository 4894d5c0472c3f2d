"""Finds and downloads models by their Hugging Face name: `ORG/NAME`, or `ORG/NAME:Q8_0` for one GGUF of a repository.

The part after the colon is the *tag*. A *listing* (`CommitListing`, in variables `listed`) is the hub's list of one
commit's files, and a *snapshot* is that commit's folder in the cache. A model is *whole* once all its files are there.

Files go into huggingface_hub's cache, and its `HF_*` variables apply. A model that is whole in the cache neither needs
a network nor changes between two starts: `choices` records which model a name stands for, and `versions` which commit
of it is in use (its *pin*).

A shard that holds only Qwen's vision tower is not downloaded. Unlike huggingface_hub, dspark stores a file twice if two
repositories have it.
"""

import hashlib
import os
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from copy import replace
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple, cast

from dspark.hub import (
    choices,
    download,
    gguf_names,
    hub_api,
    hub_cache,
    local_paths,
    model_names,
    stores,
    versions,
    wrong_names,
)
from dspark.hub.header_only_model import header_only_model
from dspark.hub.hub_api import CommitListing, HubError
from dspark.hub.hub_cache import missing_file_marker
from dspark.hub.stores import ModelStore
from dspark.models.config import ModelConfigError, read_json
from dspark.models.files import embedding_checkpoints, sentence_modules
from dspark.models.files.weight_files import (
    ADAPTER_CONFIG,
    INDEX,
    MASK_EMBEDDING,
    PHRASES,
    SINGLE,
    for_text,
    gguf_files,
    listed_weights,
    shards,
)
from dspark.models.text import readout
from dspark.models.text.tokenizer_files import COMPAT_FOLDER, COMPAT_TOKENIZER, tokenizer_file
from dspark.process.files import shared_files
from dspark.process.files.user_folders import expand_home

NAME = model_names.HUB_NAME
METADATA_FILES = [
    "config.json",
    "generation_config.json",
    "hf_quant_config.json",
    "tokenizer.json",
    "tekken.json",
    "tokenizer_config.json",
    "special_tokens_map.json",
    "chat_template.jinja",
    "chat_template.json",
    "additional_chat_templates/default.jinja",
    COMPAT_TOKENIZER,
    f"{COMPAT_FOLDER}/tokenizer_config.json",
    f"{COMPAT_FOLDER}/special_tokens_map.json",
    f"{COMPAT_FOLDER}/chat_template.jinja",
    MASK_EMBEDDING,
    PHRASES,
    INDEX,
    *sentence_modules.FILES,
    readout.LOGIT_SCORE_FILE,
]
"""The files that dspark reads besides the weights. They are downloaded first."""
FAILURE_CACHE_S = 24 * 3600
"""The time for which a refusal or a timeout of the hub is remembered, so that not every start waits for it."""

Check = Callable[[dict[str, Any]], object]
"""A function that gets a config.json before the weights are downloaded, and raises ModelConfigError to refuse it."""


class UnavailableError(ModelConfigError):
    """The hub has no model of this name, or its download has failed."""


class _Role(NamedTuple):
    """Whether a model is a target or a drafter.

    Errors call the model `option`. Besides its weights, it must have one file of each group in `required_files`.
    """

    option: str
    required_files: tuple[tuple[str, ...], ...]

    def refusal(self, repository: str, reason: str) -> UnavailableError:
        """Return the error which says why `repository` is not available in this role."""
        return UnavailableError(reason, option=self.option, value=repository)


_TARGET = _Role("--target", (("config.json",), ("tokenizer.json", "tekken.json", COMPAT_TOKENIZER)))
_DRAFTER = _Role("the drafter", (("config.json",),))


@dataclass
class LocatedModel:
    """A model that has been found, but perhaps not yet downloaded.

    `path` is its file or directory. `listed` is None if that is complete. Otherwise `download` fetches the `weights`.
    """

    path: Path
    listed: CommitListing | None = None
    weights: Sequence[str] = ()
    tag: str = ""
    role: _Role = _TARGET
    is_staged: bool = False
    """Whether this is a pending update: the model's name refers to it only after `activate`."""
    _header_only_folders: list[Path] = field(default_factory=list, compare=False)
    _header_cleanup: ExitStack = field(default_factory=ExitStack, compare=False)

    @property
    def is_whole(self) -> bool:
        return self.listed is None

    @property
    def model(self) -> str:
        """The model's id within its repository: the GGUF's name, or `versions.CHECKPOINT` for safetensors."""
        return self.weights[0] if self.path.suffix == ".gguf" else versions.CHECKPOINT

    def headers(self, gguf: str | None = None) -> Path | None:
        """Return a sparse copy of the model with only its files' headers, which is deleted after the download.

        `gguf` selects another GGUF of the repository. Return None if the hub serves no byte ranges. Raise
        ModelConfigError if a request fails.
        """
        assert self.listed is not None
        weights = gguf_files(gguf) if gguf else self.weights
        is_gguf = gguf or self.path.suffix == ".gguf"
        description_names = [] if is_gguf else METADATA_FILES
        description_files = [self.path / name for name in description_names if (self.path / name).is_file()]
        with explaining_errors(self.listed.repository, self.tag, self.role):
            folder = self._header_cleanup.enter_context(header_only_model(self.listed, weights, description_files))
        if folder is None:
            return None
        self._header_only_folders.append(folder)
        return folder / weights[0] if is_gguf else folder

    @contextmanager
    def naming_repository_in_errors(self) -> Iterator[None]:
        """Make an error in the block name the repository, instead of the temporary folder of its headers."""
        try:
            yield
        except ModelConfigError as error:
            if self.listed:
                for folder in self._header_only_folders:
                    error.args = (str(error).replace(str(folder), self.listed.repository),)
            raise

    def smaller_ggufs(self, max_bytes: float) -> str:
        """Return the tags of the repository's largest other GGUFs below `max_bytes`, as text for an error."""
        if (listed := self.listed) is None or self.path.suffix != ".gguf":
            return ""
        other_names = (name for name in gguf_names.list_models(list(listed.files)) if name != self.weights[0])
        sizes = {name: _total_bytes(listed, gguf_files(name)) for name in other_names}
        fitting_names = sorted((name for name in sizes if 0 < sizes[name] < max_bytes), key=lambda name: -sizes[name])
        return ", ".join(f":{gguf_names.file_tag(name)} ({sizes[name] / 1e9:,.1f} GB)" for name in fitting_names[:3])

    def download(self) -> Path:
        """Download the weights if they are missing, and return `path`. Raise ModelConfigError if that fails."""
        if (listed := self.listed) is not None:
            repository = listed.repository
            is_gguf = self.path.suffix == ".gguf"
            with explaining_errors(repository, self.tag, self.role):
                fetch_weights(listed, f"{self.model} of {repository}" if is_gguf else repository, self.weights)
            if not self.is_staged:
                self.activate(listed)
            self.listed = None
            self._header_cleanup.close()
        return self.path

    def activate(self, listed: CommitListing) -> None:
        """Let the model's name stand for the files that were downloaded from `listed`. Raises ModelConfigError."""
        repository = listed.repository
        is_checkpoint = self.model == versions.CHECKPOINT
        with explaining_errors(repository, self.tag, self.role):
            # vLLM and transformers find a checkpoint only through `refs/main`.
            if is_checkpoint or self.is_staged or hub_cache.cached_snapshot(repository) is None:
                versions.move_main(listed, may_hide_files=is_checkpoint)
            try:
                versions.pin(repository, self.model, listed.snapshot)
                if self.role is _TARGET or self.tag:
                    choices.record(listed, self.tag, self.model)
            except OSError:
                if self.is_staged:  # only an update needs the records; a model in a read-only cache can be served
                    raise
        download.delete_outdated_partial_files(listed)


def locate_drafter(where: str | Path, check: Check | None = None) -> LocatedModel:
    """Find a drafter. A path such as `run/checkpoint` is not looked up on the hub if the folder `run` exists."""
    path = expand_home(where)
    return LocatedModel(path) if path.parent.is_dir() else locate(str(where), _DRAFTER, check)


def on_disk(where: str) -> Path | None:
    """Return `where` as a local path, or the GGUF that Ollama or LM Studio has under that name, or else None.

    A broken link counts as a path, so that no hub model of the same name is used instead. Raises ModelConfigError.
    """
    if stores.names_path(where):
        return local_paths.find(where) or Path(os.path.expanduser(where))
    resolved = model_names.find_outside_hub(where)
    if resolved is None:
        return None
    file = resolved.find_path()
    program = resolved.store
    caveat = "" if program is ModelStore.OLLAMA else f", without {program}'s own settings"
    say_once(f"{where} is {program}'s {file}{caveat}")
    return file


def canonical_name(where: str) -> str:
    """Return ORG/NAME[:TAG] for a model of the hub, and any other name unchanged. Raises ModelConfigError."""
    resolved = model_names.resolve(where)
    return resolved.name if resolved.store is ModelStore.HUB else where


@cache
def say_once(line: str) -> None:
    print(line, file=sys.stderr, flush=True)


def locate(where: str, role: _Role = _TARGET, check: Check | None = None) -> LocatedModel:
    """Find a model on disk, or else on the hub, where all files but the weights are fetched.

    `role` says whether it is a target or a drafter. `check` may refuse its config.json before any weights are
    downloaded. Raise ModelConfigError on failure.
    """
    resolved = model_names.resolve(where)
    if resolved.store is not ModelStore.HUB:
        return LocatedModel(on_disk(where) or Path(os.path.expanduser(where)))
    repository, _, tag = resolved.name.partition(":")
    cached_path = _cached(repository, tag, role)
    if cached_path is None:
        with explaining_errors(repository, tag, role):
            return _on_hub(repository, tag, role, check)
    _pin_cached(repository, cached_path)
    if cached_path.is_dir() and role is _TARGET:
        _fetch_if_missing(repository, cached_path, "tokenizer_config.json")
        if _may_be_embedding_model(repository, cached_path):
            _fetch_if_missing(repository, cached_path, *sentence_modules.FILES)
        elif "rerank" in repository.lower():
            _fetch_if_missing(repository, cached_path, *readout.RERANKER_FILES)
    return LocatedModel(cached_path)


def _may_be_embedding_model(repository: str, snapshot: Path) -> bool:
    """Return whether a snapshot needs sentence-transformers' files, which transformers does not download."""
    with suppress(ModelConfigError):  # the engines explain a damaged file
        return "embed" in repository.lower() or embedding_checkpoints.is_embedding_checkpoint(snapshot)
    return False


def _pin_cached(repository: str, path: Path) -> None:
    """Pin a model that another program may have fetched, so that its later downloads do not hide this version."""
    with suppress(OSError):  # a cache may be read-only
        versions.adopt(repository, _model_id_at(repository, path), hub_cache.snapshot_of(repository, path))


def _model_id_at(repository: str, path: Path) -> str:
    """Return the id of the model at a path in the cache: its GGUF's name, or `versions.CHECKPOINT`."""
    snapshot = hub_cache.snapshot_of(repository, path)
    return versions.CHECKPOINT if path == snapshot else path.relative_to(snapshot).as_posix()


def stage_update(name: str) -> LocatedModel:
    """Locate the newest version of ORG/NAME[:TAG], without changing what the name means. Raises ModelConfigError."""
    repository, _, tag = name.partition(":")
    with explaining_errors(repository, tag):
        listed = hub_api.listing(repository)
        versions.keep(listed, _choose_model(listed, tag, _TARGET))
        return replace(_locate_in_listing(listed, tag, _TARGET, None), is_staged=True)


def _fetch_if_missing(repository: str, snapshot: Path, *names: str) -> None:
    """Fetch missing files that such a model usually has. The hub is not asked again for a file that it lacks."""
    uncached = [name for name in names if not tokenizer_file(snapshot, name).is_file()]
    missing = [name for name in uncached if not missing_file_marker(snapshot, name).exists()]
    if not missing:
        return
    with suppress(Exception):  # offline: the start continues, and reports a file that it needs
        listed = hub_api.listing(repository, snapshot.name, patient=False)
        for name in missing:
            if name in listed.files:
                print(f"missing in the cache: {name} of {repository}; fetching it", file=sys.stderr, flush=True)
                download.fetch(listed, [name])
            else:
                shared_files.put_bytes(missing_file_marker(snapshot, name), b"")


def indexed_weights(repository: str, snapshot: Path) -> list[str]:
    """Return the weight files of a snapshot with an index. If none is cached, ask the hub if the index is stale."""
    names = listed_weights(snapshot)
    if not any((snapshot / name).is_file() for name in names) and not missing_file_marker(snapshot, SINGLE).exists():
        with suppress(Exception):  # offline: the index is trusted
            listed = hub_api.listing(repository, snapshot.name, patient=False)
            if SINGLE in listed.files:
                return _list_weight_files(listed)
            shared_files.put_bytes(missing_file_marker(snapshot, SINGLE), b"")
    return names


def is_cached(repository: str) -> bool:
    """Return whether `locate` finds the model whole, without the hub."""
    return _cached(repository, "", _TARGET) is not None


def _cached(repository: str, tag: str, role: _Role) -> Path | None:
    gguf = choices.find_gguf(repository, tag) if tag or role is _TARGET else None
    if tag or gguf:
        return gguf
    folder = versions.find(repository, versions.CHECKPOINT)
    if folder and all(any((folder / name).is_file() for name in group) for group in role.required_files):
        return folder
    return None


def _on_hub(repository: str, tag: str, role: _Role, check: Check | None) -> LocatedModel:
    name = f"{repository}:{tag}" if tag else repository
    guessed_gguf = choices.guess_gguf(repository, tag) if tag or role is _TARGET else None
    try:
        listed = _list_unless_timed_out(repository) if guessed_gguf else hub_api.listing(repository)
    except Exception as error:  # huggingface_hub's error types vary by release
        if guessed_gguf is None:
            raise
        file = _model_id_at(repository, guessed_gguf)
        reason = hub_api.classify_error(error)
        say_once(f"taking {file} from the cache, since the hub cannot be asked which file {name} means ({reason})")
        return LocatedModel(guessed_gguf)
    model = choices.find_outdated_choice(repository, tag, listed) or _choose_model(listed, tag, role)
    if guessed_gguf and (file := _model_id_at(repository, guessed_gguf)) != model:
        say_once(f"{name} does not stand for the cached {file}, which is {repository}:{gguf_names.file_tag(file)}")
        with suppress(OSError):  # a cache may be read-only
            choices.record_listing(listed)
    if model != versions.CHECKPOINT and (snapshot := versions.find(repository, model)):
        # It was fetched by another of its names, or by another program.
        _pin_cached(repository, snapshot / model)
        with suppress(OSError):  # a cache may be read-only
            choices.record(listed, tag, model)
        return LocatedModel(snapshot / model)
    return _locate_in_listing(listed, tag, role, check)


def _list_unless_timed_out(repository: str) -> CommitListing:
    """List a repository without retries, or raise the client's error.

    A timeout is remembered for a day. Otherwise a firewall that drops packets would delay every start.
    """
    note = _failure_note_path(f"the listing of {repository}")
    with suppress(OSError):
        if 0 <= time.time() - note.stat().st_mtime < FAILURE_CACHE_S:
            raise HubError("silence", "it has timed out within the last day; `dspark pull --update` asks again")
    try:
        return hub_api.listing(repository, patient=False)
    except Exception as error:  # huggingface_hub's error types vary by release
        if hub_api.classify_error(error).cause == "silence":
            with suppress(OSError):  # a cache may be read-only
                shared_files.put_bytes(note, b"")
        raise


def _choose_model(listed: CommitListing, tag: str, role: _Role) -> str:
    is_checkpoint = not tag and choices.has_safetensors(listed.files)
    return versions.CHECKPOINT if is_checkpoint else _choose_gguf(listed, tag, role)


def _locate_in_listing(listed: CommitListing, tag: str, role: _Role, check: Check | None) -> LocatedModel:
    """Choose the weight files of one commit, and download the files that describe them."""
    model = _choose_model(listed, tag, role)
    if model != versions.CHECKPOINT:
        return LocatedModel(listed.snapshot / model, listed, gguf_files(model), tag, role)
    redundant_name = "tekken.json" if "tokenizer.json" in listed.files else None
    metadata_names = [name for name in METADATA_FILES if name in listed.files and name != redundant_name]
    folder = download.fetch(listed, metadata_names)
    if check:
        check(read_json(folder / "config.json"))
    return LocatedModel(folder, listed, for_text(folder, _list_weight_files(listed)), tag, role)


def _choose_gguf(listed: CommitListing, tag: str, role: _Role) -> str:
    message_start = "the repository has"
    if not tag and role is not _TARGET:
        raise role.refusal(listed.repository, f"{message_start} no config.json with safetensors weights")
    try:
        if name := gguf_names.pick(list(listed.files), tag):
            return name
    except ModelConfigError as error:
        raise role.refusal(listed.repository, str(error)) from None
    if default_gguf := gguf_names.pick(list(listed.files), ""):
        example = f"{listed.repository}:{gguf_names.file_tag(default_gguf)}"
        offered_tags = ", ".join(map(gguf_names.file_tag, gguf_names.list_models(list(listed.files))))
        reason = f"{message_start} no GGUF for :{tag}: name one as in {example}; it has {offered_tags}"
        raise role.refusal(listed.repository, reason)
    if ADAPTER_CONFIG in listed.files:
        raise role.refusal(listed.repository, f"{message_start} {wrong_names.ONLY_AN_ADAPTER}")
    missing_files = "no GGUF file" if tag else "neither a config.json with safetensors weights nor a GGUF file"
    raise role.refusal(listed.repository, f"{message_start} {missing_files}")


def _total_bytes(listed: CommitListing, names: Sequence[str]) -> int:
    return sum(listed.files[name].size for name in names if name in listed.files)


def fetch_weights(listed: CommitListing, what: str, names: Sequence[str]) -> None:
    """Download the missing files among `names`, after printing their size and the description `what`."""
    if all((listed.snapshot / name).is_file() for name in names):
        return
    size_bytes = _total_bytes(listed, names)
    size = f" ({size_bytes / 1e6:,.0f} MB)" if size_bytes else ""
    print(f"downloading {what}{size}", file=sys.stderr, flush=True)
    download.fetch(listed, names)


def _list_weight_files(listed: CommitListing) -> list[str]:
    """Return the shards that the index names, or the single file if the index names shards that no longer exist."""
    names = shards(listed.snapshot) if INDEX in listed.files else []
    is_stale = SINGLE in listed.files and not listed.files.keys() >= set(names)
    return names if names and not is_stale else [SINGLE]


def find_download_failure(repository: str, *, ask_again: bool) -> HubError | None:
    """Return why a model cannot be downloaded, or None if one small request succeeds.

    A refusal or a timeout is remembered for a day, or until the hub's address or the token changes. `ask_again` ignores
    such a remembered failure.
    """
    note = _failure_note_path(repository)
    with suppress(OSError, ValueError):
        age_s = time.time() - note.stat().st_mtime
        if not ask_again and 0 <= age_s < FAILURE_CACHE_S:
            cause, _, reason = note.read_text("utf-8").partition("\n")
            return HubError(cast(hub_api.Cause, cause), f"{reason}, {age_s / 3600:.0f} h ago")
    try:
        with suppress(hub_api.NoRangesError):
            hub_api.fetch_range(repository, "main", "config.json", 0, 1)
    except Exception as error:  # huggingface_hub's error types vary by release
        failure = hub_api.classify_error(error)
        if failure.cause == "gated":
            failure = HubError("gated", "it is gated")
        if failure.cause in ("gated", "unknown name", "refused", "silence"):
            with suppress(OSError):  # a cache may be read-only
                shared_files.put_bytes(note, f"{failure.cause}\n{failure}".encode())
        return failure
    with suppress(OSError):
        note.unlink()
    return None


def _failure_note_path(request: str) -> Path:
    """Return the path at which the failure of a request is remembered, for this hub and this token."""
    from huggingface_hub import constants, get_token

    digest = hashlib.sha256(f"{constants.ENDPOINT} {get_token()} {request}".encode()).hexdigest()[:16]
    return hub_api.assets_folder("refusals") / digest


@contextmanager
def explaining_errors(repository: str, tag: str = "", role: _Role = _TARGET) -> Iterator[None]:
    """Turn any error of the hub's client in the block into an UnavailableError that names the remedy."""
    try:
        yield
    except ModelConfigError:
        raise
    except Exception as error:  # the client passes on its HTTP library's errors, which vary by release
        from huggingface_hub.constants import HF_HUB_CACHE

        failure = hub_api.classify_error(error)
        disk_problems = {
            "full": f"the cache {HF_HUB_CACHE} is full ({failure}): make room, or set HF_HUB_CACHE",
            "read-only": f"the cache {HF_HUB_CACHE} cannot be written ({failure}): set HF_HUB_CACHE to another",
        }
        if disk_problem := disk_problems.get(failure.cause):
            raise role.refusal(repository, disk_problem) from None
        include_option = f' --include "*{tag}*"' if tag else ""
        local_path = "DIR/FILE.gguf" if tag else "DIR"
        advice_by_cause = {
            "gated": "it is gated: accept its terms on the hub, then run `dspark hf auth login`",
            "unknown name": f"the hub has no such model: check the name{wrong_names.near_match(repository)}; "
            "for a private one run `dspark hf auth login`",
            "outage": f"the connection to the hub stayed down ({failure}): run the command again to resume",
            "proxy": f"the proxy cannot be used ({failure}): name one with http://, https:// or socks5://",
            "limit": f"the hub still limits requests ({failure}): start again later; "
            "`dspark hf auth login` raises the limit",
        }
        default_advice = (
            f"the download failed ({failure}): run the command again to resume; or, where the hub can be reached, run "
            f"`dspark hf download {repository}{include_option} --local-dir DIR`, then name {local_path} instead"
        )
        message_start = f"it is not on this disk ({Path(repository).absolute()}), and"
        advice = advice_by_cause.get(failure.cause, default_advice)
        raise role.refusal(repository, f"{message_start} {advice}") from None
