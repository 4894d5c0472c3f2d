"""Prints the terminal chat. Answers go to standard output, and reasoning, statistics and errors to standard error.

The failure of a draft worker changes only the speed and not the answers, so it is reported explicitly.
When the context is full, the oldest turns are *dropped*: they are no longer sent.
"""

import sys
from collections.abc import Iterable, Mapping
from contextlib import closing
from itertools import groupby
from typing import Any

from rich.console import Console

from dspark.app.chat.answer import AnswerPiece
from dspark.app.chat.history import ChatHistory
from dspark.app.chat.screen import PlainScreen, RenderedScreen, can_redraw
from dspark.process.output.streams import escape
from dspark_spark.monitoring import pool_view


class ChatDisplay:
    """The two consoles of a chat, and what has already been said on them. `console` gets only the answers."""

    def __init__(self, console: Console, notes: Console) -> None:
        self.console = console
        self.notes = notes
        self._idle_workers: set[tuple[str, str, bool]] = set()
        self._shown_model_notes: set[str] = set()

    def note(self, text: str) -> None:
        self.notes.print(escape(text), style="dim", markup=False, emoji=False)

    def warn(self, text: str) -> None:
        self.notes.print(escape(text), style="yellow", markup=False, emoji=False)

    def complain(self, problem: str) -> None:
        """Print an error message in red."""
        self.notes.print(escape(f"dspark: {problem}"), style="red", markup=False, emoji=False)

    def show_answer(self, pieces: Iterable[AnswerPiece]) -> None:
        """Show all pieces that arrive, however the stream ends."""
        self._show(pieces, self.console)

    def show_last_turn(self, history: ChatHistory) -> None:
        """Remind the user of where a resumed conversation has stopped."""
        turns = history.turns
        if turns:
            self.note(f"The conversation goes on after turn {len(turns)}:\n> {turns[-1].question.text}")
            self._show([AnswerPiece(turns[-1].answer, is_reasoning=False, is_drafted=False)], self.notes)
        if history.dropped_turns:
            self.note(f"When it was saved, the context held the last {len(history.sent_turns)} of these turns.")

    def show_model_note(self, text: str | None) -> None:
        """Show a note about the model once, and only on a terminal."""
        if text and text not in self._shown_model_notes and sys.stderr.isatty():
            self._shown_model_notes.add(text)
            self.note(text)

    def report_drop(self, before: ChatHistory, after: ChatHistory) -> None:
        """Tell the user if the number of dropped turns differs between two states of the history."""
        if after.dropped_turns == before.dropped_turns:
            return
        if after.dropped_turns:
            self.warn(after.describe_drop())
        else:
            self.note("The context is larger now, so the model sees all turns again.")

    def report_workers(self, engine_facts: Mapping[str, Any]) -> None:
        """Say once why a worker does not draft, and say when it drafts again. `engine_facts` come from /ready."""
        workers = pool_view.worker_views(engine_facts)
        # The local drafter is idle by design whenever another machine drafts.
        idle_workers = [view for view in workers if view.is_down or not (view.is_drafting or view.is_own)]
        previously_idle = self._idle_workers
        self._idle_workers = {(view.name, view.state, view.is_down) for view in idle_workers}
        for worker in idle_workers:
            if (worker.name, worker.state, worker.is_down) in previously_idle:
                continue
            if worker.is_down:
                self.warn(f"warning: {worker.why}")
            else:
                self.note(worker.why)
        drafting_names = [view.name for view in workers if view.is_drafting]
        if drafting_names and previously_idle != self._idle_workers:
            self.note(f"Drafting now: {', '.join(drafting_names)}")

    def _show(self, pieces: Iterable[AnswerPiece], answer_console: Console) -> None:
        for index, (is_reasoning, section_pieces) in enumerate(groupby(pieces, lambda piece: piece.is_reasoning)):
            if index:
                self.notes.print()
            console = self.notes if is_reasoning else answer_console
            screen = (RenderedScreen if can_redraw(console) else PlainScreen)(console, is_reasoning)
            with closing(screen):
                for piece in section_pieces:
                    screen.add(piece.text, piece.is_drafted)
