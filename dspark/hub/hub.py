"""Models by their name on the Hugging Face hub: `ORG/NAME`, or `ORG/NAME:Q8_0` for one GGUF file of a repository.

Files go into the cache that other tools share, and the `HF_*` variables of its client hold. A model that is whole in
the cache is used without a request, so it neither needs a network nor changes between two starts.
"""

from __future__ import annotations

import hashlib
import os
import re
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple, cast

from dspark.hub import addresses, download, gguf_names, hub_api, hub_cache, lm_studio, local_paths, ollama, wrong_names
from dspark.hub.hollow_model import hollow_model
from dspark.hub.hub_api import HubError, Listing
from dspark.hub.hub_cache import absence, cached_snapshot
from dspark.models.config import ModelConfigError, read_json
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
    visible_files,
)
from dspark.models.text.tokenizer_files import COMPAT_FOLDER, COMPAT_TOKENIZER, tokenizer_file
from dspark.process import shared_files

NAME = re.compile(r"\w[\w.-]*/\w[\w.-]*(?<!\.gguf)(:[\w.-]+)?")
DESCRIPTIONS = [
    "config.json",
    "generation_config.json",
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
]
"""The files that dspark reads besides the weights. They are downloaded first."""
REMEMBERED_S = 24 * 3600
"""The time for which a refusal or a timeout of the hub is remembered, so that not every start waits for it."""

Check = Callable[[dict[str, Any]], object]
"""Gets a config.json before the weights are downloaded, and raises ModelConfigError if it is of no use."""


class UnavailableError(ModelConfigError):
    """The hub has no model of this name, or its download has failed."""


class _Role(NamedTuple):
    """Whether a model is a target or a drafter.

    Errors call it `option`. Besides its weights, it must have one file of each group in `needed`.
    """

    option: str
    needed: tuple[tuple[str, ...], ...]


_TARGET = _Role("--target", (("config.json",), ("tokenizer.json", "tekken.json", COMPAT_TOKENIZER)))
_DRAFTER = _Role("the drafter", (("config.json",),))


@dataclass
class Located:
    """A model that has been found, but perhaps not yet downloaded.

    `path` is its file or directory, which is complete once `download` has fetched the `weights` of `listed`.
    """

    path: Path
    listed: Listing | None = None
    weights: Sequence[str] = ()
    tag: str = ""
    role: _Role = _TARGET
    _hollows: list[Path] = field(default_factory=list, compare=False)
    _temporary: ExitStack = field(default_factory=ExitStack, compare=False)

    @property
    def is_whole(self) -> bool:
        return self.listed is None

    def headers(self, gguf: str | None = None) -> Path | None:
        """Return a `hollow_model` of `path`, or of another `gguf` of the listing, that lasts until the download.

        Return None if the hub serves no byte ranges. Raise ModelConfigError if a request fails.
        """
        assert self.listed is not None
        weights = gguf_files(gguf) if gguf else self.weights
        is_gguf = gguf or self.path.suffix == ".gguf"
        described = [] if is_gguf else [self.path / name for name in DESCRIPTIONS if (self.path / name).is_file()]
        with explained(self.listed.repository, self.tag, self.role):
            folder = self._temporary.enter_context(hollow_model(self.listed, weights, described))
        if folder is None:
            return None
        self._hollows.append(folder)
        return folder / weights[0] if is_gguf else folder

    @contextmanager
    def named(self) -> Iterator[None]:
        """Make an error in the block name the repository, instead of the temporary folder of its headers."""
        try:
            yield
        except ModelConfigError as error:
            for folder in self._hollows if self.listed else ():
                error.args = (str(error).replace(str(folder), cast(Listing, self.listed).repository),)
            raise

    def smaller_ggufs(self, max_bytes: float) -> str:
        """Return the tags of the repository's largest other GGUFs below `max_bytes`, as text for an error."""
        if (listed := self.listed) is None or self.path.suffix != ".gguf":
            return ""
        others = (name for name in gguf_names.models(list(listed.files)) if name != self.weights[0])
        sizes = {name: _size(listed, gguf_files(name)) for name in others}
        fitting = sorted((name for name in sizes if 0 < sizes[name] < max_bytes), key=lambda name: -sizes[name])
        return ", ".join(f":{gguf_names.short_name(name)} ({sizes[name] / 1e9:,.1f} GB)" for name in fitting[:3])

    def download(self) -> Path:
        """Download the weights if they are missing, and return `path`. Raise ModelConfigError if that fails."""
        if (listed := self.listed) is not None:
            repository = listed.repository
            is_gguf = self.path.suffix == ".gguf"
            with explained(repository, self.tag, self.role):
                fetch_weights(listed, f"{self.path.name} of {repository}" if is_gguf else repository, self.weights)
                # Moving `main` for one GGUF would hide those that were fetched before, from other tools too.
                if not is_gguf or cached_snapshot(repository) is None:
                    hub_cache.refer_to(listed)
            if is_gguf:
                hub_cache.note_gguf(repository, self.tag, self.path)
            self.listed = None
            self._temporary.close()
        return self.path


def locate_drafter(where: str | Path, check: Check | None = None) -> Located:
    """The directory of a drafter. `run/checkpoint` of a training that has not ended is no name on the hub."""
    path = Path(where).expanduser()
    return Located(path) if path.parent.is_dir() else locate(str(where), _DRAFTER, check)


def on_disk(where: str) -> Path | None:
    """A path that exists, or the GGUF that Ollama or LM Studio has under this name. Raises ModelConfigError.

    `openai/gpt-oss-20b` is a name in LM Studio and on the hub. Once the hub's cache has any of it, it is the hub's.
    """
    if path := local_paths.find(where):
        return path
    if NAME.fullmatch(where) and visible_files(hub_api.folder_of(where.partition(":")[0]), "snapshots/*"):
        return None
    for program, find in (("Ollama", ollama.find), ("LM Studio", lm_studio.find)):
        if file := find(where):
            say_once(f"{where} is {program}'s {file}; {program}'s own settings, such as a system text, are ignored")
            return file
    return None


def canonical_name(where: str) -> str:
    """Return ORG/NAME[:TAG] for a pasted address of the hub, and any other name unchanged. Raises ModelConfigError.

    Ollama calls its downloads from the hub by their addresses. If it has this one, the name stays.
    """
    name = addresses.to_name(where)
    return name if name and not on_disk(where) else where


@cache
def say_once(line: str) -> None:
    print(line, file=sys.stderr, flush=True)


def locate(where: str, role: _Role = _TARGET, check: Check | None = None) -> Located:
    """Find a model on disk, or else on the hub, where all files but the weights are fetched.

    Raise ModelConfigError if that fails.
    """
    where = canonical_name(where)
    if (path := on_disk(where)) or not NAME.fullmatch(where):
        return Located(path or Path(os.path.expanduser(where)))
    repository, _, tag = where.partition(":")
    found = _cached(repository, tag, role)
    if found is None:
        with explained(repository, tag, role):
            return _on_hub(repository, tag, role, check)
    if found.suffix == ".gguf":
        hub_cache.note_gguf(repository, tag, found)
    elif role is _TARGET:
        _fetch_if_missing(repository, found, "tokenizer_config.json")
    return Located(found)


def update(name: str) -> None:
    """Download the newest commit of ORG/NAME[:TAG], and let the name stand for it. Raises ModelConfigError."""
    repository, _, tag = name.partition(":")
    with explained(repository, tag):
        listed = hub_api.listing(repository)
        _in_listing(listed, tag, _TARGET, None).download()
        hub_cache.refer_to(listed)


def _fetch_if_missing(repository: str, snapshot: Path, name: str) -> None:
    """Fetch a missing file that nearly every model has. If the hub lacks it too, it is not asked again."""
    if tokenizer_file(snapshot, name).is_file() or absence(snapshot, name).exists():
        return
    with suppress(Exception):  # offline: the model starts, and says what it lacks
        listed = hub_api.listing(repository, snapshot.name, patient=False)
        if name in listed.files:
            print(f"missing in the cache: {name} of {repository}; fetching it", file=sys.stderr, flush=True)
            download.fetch(listed, [name])
        else:
            shared_files.put_bytes(absence(snapshot, name), b"")


def indexed_weights(repository: str, snapshot: Path) -> list[str]:
    """The weight files of a snapshot with an index. While it has none of them, only the hub knows if that is stale."""
    names = listed_weights(snapshot)
    if not any((snapshot / name).is_file() for name in names) and not absence(snapshot, SINGLE).exists():
        with suppress(Exception):  # offline: the index counts
            listed = hub_api.listing(repository, snapshot.name, patient=False)
            if SINGLE in listed.files:
                return _weights_in(listed)
            shared_files.put_bytes(absence(snapshot, SINGLE), b"")
    return names


def is_cached(repository: str) -> bool:
    """Whether `locate` finds the model whole."""
    return _cached(repository, "", _TARGET) is not None


def find_cached(name: str) -> Path | None:
    """Return the cached GGUF or snapshot of ORG/NAME[:TAG] without a request. It may be incomplete or damaged."""
    repository, _, tag = name.partition(":")
    return hub_cache.cached_gguf(repository, tag) or cached_snapshot(repository)


def _cached(repository: str, tag: str, role: _Role) -> Path | None:
    folder = None if tag else cached_snapshot(repository)
    # Weights are fetched last, so a download that was interrupted lacks some of them.
    if folder is not None:
        groups = (*role.needed, *((name,) for name in for_text(folder, listed_weights(folder))))
        if all(any((folder / name).is_file() for name in group) for group in groups):
            return folder
    return hub_cache.cached_gguf(repository, tag) if tag or role is _TARGET else None


def has_safetensors(listed: Listing) -> bool:
    """Return whether a repository has a model in safetensors.

    Repositories of GGUFs often keep the config.json and the index of the model that they were made from.
    """
    names = listed.files.keys()
    return "config.json" in names and bool({SINGLE, INDEX} & names) and any(n.endswith(".safetensors") for n in names)


def _on_hub(repository: str, tag: str, role: _Role, check: Check | None) -> Located:
    cached = hub_cache.any_cached_gguf(repository, tag) if role is _TARGET else None
    try:
        listed = hub_api.listing(repository, patient=cached is None)
    except Exception as error:  # as in `explained`
        if cached is None:
            raise
        reason = hub_api.diagnosis(error)
        print(f"taking {cached.name} from the cache, since the hub fails ({reason})", file=sys.stderr, flush=True)
        return Located(cached)
    located = _in_listing(listed, tag, role, check)
    main = cached_snapshot(repository)
    name = located.weights[0]
    if name.endswith(".gguf") and main and hub_cache.is_whole(main, name):  # it was fetched by another of its names
        hub_cache.note_gguf(repository, tag, main / name)
        return Located(main / name)
    return located


def _in_listing(listed: Listing, tag: str, role: _Role, check: Check | None) -> Located:
    """Choose the weight files of one commit, and download the files that describe them."""
    if tag or not has_safetensors(listed):
        name = _chosen_gguf(listed, tag, role)
        return Located(listed.snapshot / name, listed, gguf_files(name), tag, role)
    redundant = "tekken.json" if "tokenizer.json" in listed.files else None
    folder = download.fetch(listed, [name for name in DESCRIPTIONS if name in listed.files and name != redundant])
    if check:
        check(read_json(folder / "config.json"))
    return Located(folder, listed, for_text(folder, _weights_in(listed)), tag, role)


def _chosen_gguf(listed: Listing, tag: str, role: _Role) -> str:
    start = f"{role.option} {listed.repository}: the repository has"
    if not tag and role is not _TARGET:
        raise UnavailableError(f"{start} no config.json with safetensors weights")
    if name := gguf_names.pick(list(listed.files), tag):
        return name
    if usual := gguf_names.pick(list(listed.files), ""):
        example = f"{listed.repository}:{gguf_names.short_name(usual)}"
        offered = ", ".join(map(gguf_names.short_name, gguf_names.models(list(listed.files))))
        raise UnavailableError(f"{start} no GGUF for :{tag}: name one as in {example}; it has {offered}")
    if ADAPTER_CONFIG in listed.files:
        raise UnavailableError(f"{start} {wrong_names.ONLY_AN_ADAPTER}")
    lacking = "no GGUF file" if tag else "neither a config.json with safetensors weights nor a GGUF file"
    raise UnavailableError(f"{start} {lacking}")


def _size(listed: Listing, names: Sequence[str]) -> int:
    return sum(listed.files[name].size for name in names if name in listed.files)


def fetch_weights(listed: Listing, what: str, names: Sequence[str]) -> None:
    """Download those of the files that are missing, and announce that first."""
    if all((listed.snapshot / name).is_file() for name in names):
        return
    size_bytes = _size(listed, names)
    size = f" ({size_bytes / 1e6:,.0f} MB)" if size_bytes else ""
    print(f"downloading {what}{size}", file=sys.stderr, flush=True)
    download.fetch(listed, names)


def _weights_in(listed: Listing) -> list[str]:
    """The shards of the snapshot's index, unless the repository lacks some: an index often outlives its shards."""
    names = shards(listed.snapshot) if INDEX in listed.files else []
    is_stale = SINGLE in listed.files and not listed.files.keys() >= set(names)
    return names if names and not is_stale else [SINGLE]


def download_obstacle(repository: str, *, ask_again: bool) -> HubError | None:
    """Return why a model cannot be downloaded, or None if one small request succeeds.

    A refusal, and the silence of a firewall, are remembered for a day, or until the hub's address or the token changes.
    """
    from huggingface_hub import constants, get_token

    request_digest = hashlib.sha256(f"{constants.ENDPOINT} {get_token()} {repository}".encode()).hexdigest()[:16]
    note = hub_api.assets_folder("refusals") / request_digest
    with suppress(OSError, ValueError):
        age_s = time.time() - note.stat().st_mtime
        if not ask_again and 0 <= age_s < REMEMBERED_S:
            cause, _, reason = note.read_text("utf-8").partition("\n")
            return HubError(cast(hub_api.Cause, cause), f"{reason}, {age_s / 3600:.0f} h ago")
    try:
        with suppress(hub_api.NoRangesError):
            hub_api.part_of(repository, "main", "config.json", 0, 1)
    except Exception as error:  # as in `explained`
        failure = hub_api.diagnosis(error)
        if failure.cause == "gated":
            failure = HubError("gated", "it is gated")
        if failure.cause in ("gated", "unknown name", "refused", "silence"):
            with suppress(OSError):  # a cache may be read-only
                shared_files.put_bytes(note, f"{failure.cause}\n{failure}".encode())
        return failure
    with suppress(OSError):
        note.unlink()
    return None


@contextmanager
def explained(repository: str, tag: str = "", role: _Role = _TARGET) -> Iterator[None]:
    """Turn any error of the hub's client in the block into an UnavailableError that names the remedy."""
    try:
        yield
    except ModelConfigError:
        raise
    except Exception as error:  # the client lets through those of its HTTP library, which changes with its releases
        failure = hub_api.diagnosis(error)
        if trouble := _disk_trouble(failure):
            raise UnavailableError(f"{role.option} {repository}: {trouble}") from None
        only = f' --include "*{tag}*"' if tag else ""
        result = "DIR/FILE.gguf" if tag else "DIR"
        by_cause = {
            "gated": "it is gated: accept its terms on the hub, then run `dspark hf auth login`",
            "unknown name": f"the hub has no such model: check the name{wrong_names.near_match(repository)}; "
            "for a private one run `dspark hf auth login`",
            "outage": f"the connection to the hub stayed down ({failure}): run the command again to resume",
            "proxy": f"the proxy cannot be used ({failure}): name one with http://, https:// or socks5://",
            "limit": f"the hub still limits requests ({failure}): start again later; "
            "`dspark hf auth login` raises the limit",
        }
        otherwise = (
            f"the download failed ({failure}): run the command again to resume; or, where the hub can be reached, run "
            f"`dspark hf download {repository}{only} --local-dir DIR`, then name {result} instead"
        )
        start = f"{role.option} {repository}: it is not on this disk ({Path(repository).absolute()}), and"
        raise UnavailableError(f"{start} {by_cause.get(failure.cause, otherwise)}") from None


def _disk_trouble(failure: HubError) -> str | None:
    """Return the problem and its remedy if the cache's disk is at fault, or None if it is the network."""
    from huggingface_hub import constants

    return {
        "full": f"the cache {constants.HF_HUB_CACHE} is full ({failure}): make room, or set HF_HUB_CACHE",
        "read-only": f"the cache {constants.HF_HUB_CACHE} cannot be written ({failure}): set HF_HUB_CACHE to another",
    }.get(failure.cause)
