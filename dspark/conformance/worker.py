"""Runs dspark's real worker, the process that hosts a drafter, under the wire protocol's conformance harness.

Its drafters are tiny random models that are generated for the run. *Facts* are what the harness must know for the
handshake: the secret, and the model identities (`compatibility`).
"""

import tempfile
from collections.abc import Callable
from copy import replace
from dataclasses import dataclass
from functools import lru_cache, partial
from pathlib import Path
from typing import Any

from dspark.drafters.blocks.drafter import BlockDrafter
from dspark_proto import HelloParameters, spoken_versions
from dspark_proto.conformance import Facts, InProcess, Peer, Role, Testee
from dspark_proto.conformance.facts import REFERENCE_SECRET
from dspark_proto.transports import PeerFrame
from dspark_workers.worker import Worker

WORKER_EPOCH = 77
"""The id of the worker's process, which a real worker draws at random."""
_HARNESS_PEER_ID = b"harness"


class WorkerStateMachine:
    """Adapts the worker to `PeerMachine`, the harness's interface for a peer without sockets or a clock."""

    def __init__(self, worker: Worker) -> None:
        self._worker = worker

    def start(self, now_ns: int) -> list[bytes]:
        """Send nothing, since the verifier speaks first."""
        return []

    def receive(self, frame: bytes, now_ns: int) -> list[bytes]:
        """Process a frame, and return the replies. The worker drafts only when `expire` is called."""
        self._worker.receive([PeerFrame(_HARNESS_PEER_ID, memoryview(frame))], now_ns)
        return self._take_sent_frames()

    def expire(self, now_ns: int) -> list[bytes]:
        """Draft for the pending requests, run the timers that are due, and return the frames that the worker sent."""
        self._worker.draft_pending()
        self._worker.expire(now_ns)
        return self._take_sent_frames()

    def held(self) -> dict[str, int]:
        """Return nothing, since the harness finds a worker's leaks with a STATS message."""
        return {}

    def _take_sent_frames(self) -> list[bytes]:
        return [bytes(frame) for _, frames in self._worker.outbox() for frame in frames]


@dataclass(frozen=True)
class _TinyDrafter:
    """A loaded tiny drafter: its factory, its facts, and the most tokens that it drafts per round."""

    new_drafter: Callable[[], Any]
    facts: Facts
    max_depth: int

    def new_worker(self, facts: Facts) -> WorkerStateMachine:
        """Return a new worker that uses the secret in ``facts``."""
        parameters = HelloParameters(
            facts.compatibility,
            WORKER_EPOCH,
            max_slots=4,
            max_depth=self.max_depth,
            max_in_flight=4,
            dense_rows=True,  # allow draft distributions over the whole vocabulary
            bare_tokens=True,  # allow context that has only token ids, without hidden states
            versions=spoken_versions(facts.compatibility, drafter=True, allow_v1=True),
            authentication=facts.authentication,
        )
        return WorkerStateMachine(Worker(self.new_drafter(), parameters, slots=4, length=512))


@lru_cache(maxsize=1)
def _tiny_drafters() -> tuple[_TinyDrafter, _TinyDrafter]:
    """Return a DSpark block drafter, which reads target hidden states (taps), and the target as its own draft model."""
    from dspark.drafters import draft_model
    from dspark.drafters.blocks.dspark_checkpoint import CheckpointSpec
    from dspark.drafters.blocks.on_torch.drafter import DrafterCheckpoint
    from dspark.drafters.small_model.contexts import ModelContexts
    from dspark.drafters.small_model.drafter import ModelDrafter
    from dspark.models.engines.on_torch.loading import load_embedding
    from dspark.random_models.tiny_pair import write_drafter, write_target
    from dspark.targets.identity import tokenizer_hash
    from dspark.targets.loading import load_for_serving
    from dspark.targets.source import open_target

    with tempfile.TemporaryDirectory(prefix="dspark-conformance-") as folder:
        root = Path(folder)
        target = write_target(root / "target", scale=0.04)
        source = open_target(str(target))
        tokenizer_digest = tokenizer_hash(source.tokenizer())

        drafter = write_drafter(root / "drafter", target)
        checkpoint = DrafterCheckpoint(drafter)
        network = checkpoint.network(load_embedding(source), max_positions=512)
        block_spec = CheckpointSpec(drafter, checkpoint.config)
        block_facts = Facts(block_spec.compatibility(source, tokenizer_digest), version_1=True)
        new_block_drafter = partial(BlockDrafter, network, checkpoint.draft_ids, slots=4, length=512)

        model_spec = draft_model.read(str(target), source.config)
        model_facts = Facts(model_spec.compatibility(source, tokenizer_digest), deterministic=True)
        model, _ = load_for_serving(source, device="cpu", dtype="fp32", max_positions=512)

    def new_model_drafter() -> ModelDrafter:
        contexts = ModelContexts(model, slots=4, capacity=512)
        return ModelDrafter(contexts, model_spec.vocab_size, model_spec.vocab_size, draft_model.STOP_BELOW)

    block_drafter = _TinyDrafter(new_block_drafter, block_facts, checkpoint.config.block_size)
    return block_drafter, _TinyDrafter(new_model_drafter, model_facts, model_spec.max_depth)


@lru_cache(maxsize=1)
def _tiny_mtp_drafter() -> _TinyDrafter:
    """Return the MTP head of a tiny Qwen3.5 as a drafter."""
    from dspark.drafters.kind import LoadSettings
    from dspark.drafters.mtp import kind as mtp
    from dspark.random_models import tiny_hybrid
    from dspark.targets.identity import tokenizer_hash
    from dspark.targets.outline import open_outline

    folder = tempfile.TemporaryDirectory(prefix="dspark-conformance-")  # it lives as long as the closure `load`
    target = open_outline(str(tiny_hybrid.write(Path(folder.name))))
    spec = mtp.builtin_head_spec(folder.name, target)

    def load() -> Any:
        return mtp.load(
            Path(mtp.head_location(folder.name)), target, LoadSettings("cpu", "fp32", slots=4, max_context=512)
        )

    facts = Facts(spec.compatibility(target, tokenizer_hash(target.tokenizer())), deterministic=True)
    return _TinyDrafter(load, facts, spec.max_depth)


def worker_peers() -> tuple[Peer, ...]:
    """Return the workers to test: a block drafter without and with a secret, a draft model, and an MTP head."""
    block_drafter, model_drafter = _tiny_drafters()
    mtp_drafter = _tiny_mtp_drafter()

    def make_testee(transport: str, facts: Facts) -> Testee:
        def new_worker() -> WorkerStateMachine:  # called for each connection
            tiny_drafter = next(
                drafter
                for drafter in (block_drafter, model_drafter, mtp_drafter)
                if drafter.facts.compatibility == facts.compatibility
            )
            return tiny_drafter.new_worker(facts)

        return InProcess(Role.DRAFTER, facts, new_worker, transport)

    variants = [
        block_drafter.facts,
        replace(block_drafter.facts, secret=REFERENCE_SECRET),
        model_drafter.facts,
        mtp_drafter.facts,
    ]
    return tuple(Peer("own worker", Role.DRAFTER, facts, make_testee) for facts in variants)
