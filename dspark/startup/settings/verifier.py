"""Collects the options that `dspark serve` and `dspark spark` give to a verifier."""

from collections.abc import Sequence
from pathlib import Path

from msgspec import Struct, field

from dspark.startup.settings.links import LinkOptions
from dspark.startup.settings.ranks import RankSamplingMode
from dspark.startup.settings.speculation import (
    AnswerMemoryOptions,
    DecodingOptions,
    DraftingOptions,
    RequestGroups,
    WorkAhead,
)
from dspark_proto.transports.security import NO_SECURITY, Security


class VerifierOptions(Struct, frozen=True, kw_only=True):
    """A verifier's options other than those of its model and its HTTP endpoint."""

    decoding: DecodingOptions = field(default_factory=DecodingOptions)
    drafting: DraftingOptions = field(default_factory=DraftingOptions)
    remembering: AnswerMemoryOptions = field(default_factory=AnswerMemoryOptions)
    """The options for drafting from earlier answers."""
    link: LinkOptions = field(default_factory=LinkOptions)
    security: Security = NO_SECURITY
    """The keys that were read from the files of `link`."""
    worker_addresses: Sequence[str] = ()
    workers_file: Path | None = None
    """A file of workers that replaces `worker_addresses`, and is watched while the verifier runs."""
    tp_sampler: RankSamplingMode = RankSamplingMode.VOCABULARY
    chat_template: str = ""
    """A template that replaces the model's."""
    single_answer: bool = False
    """Whether the server exists for one question of `dspark run`, so that only the time until its answer counts."""

    @property
    def has_user_workers(self) -> bool:
        """Whether the user has started workers for this verifier."""
        return bool(self.worker_addresses or self.workers_file)

    @property
    def worker_only_option(self) -> str | None:
        """A given option that a drafter obeys only if it runs in a worker, if any."""
        drafting = self.drafting
        is_given_by_option = {
            "--work-ahead on": drafting.work_ahead is WorkAhead.ON,
            "--stop-below": drafting.stop_below,
            "--draft-block-size": drafting.draft_block_size,
            "--request-groups 2": self.decoding.request_groups is RequestGroups.TWO,
            "--remember-answers": self.remembering.remember_answers,
            "--answers-folder": self.remembering.answers_folder,
        }
        return next((option for option, is_given in is_given_by_option.items() if is_given), None)
