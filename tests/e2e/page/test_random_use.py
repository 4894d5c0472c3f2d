"""Two tabs send, stop, edit, regenerate, switch, delete and reload at random, against a model of what is stored."""

import random
from dataclasses import dataclass, field
from itertools import count
from typing import NamedTuple

import pytest

from tests.e2e.page.browsing import (
    TIMEOUT_MS,
    contents,
    delete,
    leave_chat,
    new_chat,
    open_tab,
    reload,
    save_every_chat,
    send,
    send_edit,
    stored_turns,
)
from tests.e2e.page.streams import Stream, Streams
from tests.support.processes import wait_until

pytestmark = pytest.mark.slow

STEPS = 40
SCREEN = """() => [
    [...document.querySelectorAll(".turn:not(.running) .answer")].map((answer) => answer.textContent),
    document.querySelector("#prompt").value,
]"""


class Turn(NamedTuple):
    question: str
    answer: str = ""
    is_provisional: bool = False


@dataclass(eq=False)
class Record:
    """A saved chat. Each write gives it a new list of turns."""

    turns: list
    copy_number: int

    @property
    def title(self):
        return self.turns[0].question + (f" (copy {self.copy_number})" if self.copy_number else "")


@dataclass
class Attempt:
    """A running answer, whose turn is the chat's last. It is to take the place of the turns from `index` to `end`."""

    stream: Stream
    fragment: str
    index: int
    end: int


@dataclass(eq=False)
class Chat:
    """A conversation as one tab has it. `turns` are those that the tab has last seen or written."""

    turns: list = field(default_factory=list)
    record: Record | None = None
    attempt: Attempt | None = None
    was_deleted: bool = False


class Tab:
    """One tab with "Save every chat", and what it should hold. A word never comes twice, so no two chats look alike."""

    def __init__(self, page, records, words):
        self.page = page
        self.streams = Streams(page)
        self.records = records
        self.words = words
        self.shown = Chat()
        self.chats = [self.shown]
        self.draft_by_chat = {}

    def begin(self, question, index=None):
        """Follow the start of an answer, which replaces the turns from `index` on, if there is one."""
        stream = self.streams.next()
        turns = [turn for turn in self.shown.turns if not turn.is_provisional]
        history = [text for turn in turns[:index] if turn.answer for text in turn[:2]]
        assert contents(stream.request) == [*history, question]
        self.store(self.shown, [*turns, Turn(question, is_provisional=index is not None)])
        fragment = next(self.words)
        if index is None:
            self.shown.attempt = Attempt(stream, fragment, len(turns), len(turns))
        else:
            self.shown.attempt = Attempt(stream, fragment, index, self.answered_indices()[-1] + 1)
        stream.write(fragment)
        self.page.wait_for_selector(f".running .answer :text-is('{fragment}')")

    def answered_indices(self):
        turns = [turn for turn in self.shown.turns if not turn.is_provisional]
        return [index for index, turn in enumerate(turns) if turn.answer]

    def send(self):
        send(self.page, question := next(self.words))
        self.draft_by_chat[self.shown] = ""
        self.begin(question)

    def edit(self, index):
        send_edit(self.page, index, question := next(self.words))
        self.begin(question, index)

    def regenerate(self):
        self.page.click(".regenerate:visible")
        index = self.answered_indices()[-1]
        self.begin(self.shown.turns[index].question, index)

    def type(self):
        self.draft_by_chat[self.shown] = next(self.words)
        self.page.fill("#prompt", self.draft_by_chat[self.shown])

    def finish(self, chat):
        attempt = chat.attempt
        attempt.stream.finish("!")
        *turns, sent = chat.turns
        turns[attempt.index : attempt.end] = [Turn(sent.question, attempt.fragment + "!")]
        self.store(chat, turns)

    def stop(self):
        self.page.click("#stop")
        self.interrupt(self.shown)

    def reload(self):
        reload(self.page)
        for chat in self.chats:
            if chat.attempt:
                self.interrupt(chat)

    def interrupt(self, chat):
        *turns, sent = chat.turns
        self.store(chat, [*turns, sent._replace(answer=chat.attempt.fragment)])

    def store(self, chat, turns):
        is_outdated = self._is_outdated(chat)
        chat.turns = turns
        chat.attempt = None
        if chat.was_deleted:
            return
        if is_outdated or not chat.record:
            chat.record = Record([], chat.record.copy_number + 1 if is_outdated else 0)
            self.records.append(chat.record)
        chat.record.turns = turns

    def new_chat(self):
        new_chat(self.page)
        self.shown = Chat()
        self.chats.append(self.shown)

    def open(self, record):
        self.page.click("#list")
        leave_chat(self.page, f".resume:has(.title:text-is('{record.title}')):not(:has-text('Not saved'))")
        self.page.wait_for_selector("#library", state="hidden")
        self.shown = next((chat for chat in self.chats if chat.record is record), None) or Chat(record.turns, record)
        if self.shown not in self.chats:
            self.chats.append(self.shown)

    def delete(self, record):
        delete(self.page, record.title, nth=-1)
        self.records.remove(record)
        self.chats = [chat for chat in self.chats if chat.record is not record]
        if self.shown not in self.chats:
            self.shown = Chat()
            self.chats.append(self.shown)

    def follow_other_tab(self):
        for chat in self.chats:
            if chat.record and chat.record not in self.records:
                chat.record = None
                chat.was_deleted = True
            elif chat.record and not chat.attempt:
                chat.turns = chat.record.turns

    def list_actions(self, draw):
        """Return what the user can do now. An action comes several times to make it likelier."""
        shown = self.shown
        running = [chat for chat in self.chats if chat.attempt]
        titles = [record.title for record in self.records]
        unambiguous = [record for record in self.records if titles.count(record.title) == 1]
        actions = [(self.finish, chat) for chat in running] * 3
        actions += [(self.stop,)] * 2 if shown.attempt else [(self.send,)] * 4 + [(self.type,)]
        if shown.turns:
            actions += [(self.new_chat,)]
        if self.answered_indices() and not shown.attempt:
            actions += [(self.regenerate,), (self.edit, draw.choice(self.answered_indices()))] * 2
        if unambiguous:
            actions += [(self.open, draw.choice(unambiguous))] * 3 + [(self.delete, draw.choice(unambiguous))]
        # A reload during a conflict takes the other tab's turns, which `test_conversation_state.py` follows.
        if not any(chat.was_deleted or self._is_outdated(chat) for chat in running):
            actions += [(self.reload,)]
        return actions

    def _is_outdated(self, chat):
        return chat.record and chat.record.turns is not chat.turns

    def expected_screen(self):
        shown = self.shown
        turns = shown.turns
        if attempt := shown.attempt:
            turns = turns[: attempt.index] + turns[attempt.end : -1]
        return [[turn.answer for turn in turns], self.draft_by_chat.get(shown, "")]


@pytest.mark.parametrize("seed", range(2))
def test_what_is_stored_and_shown_follows_the_model(page, seed):
    save_every_chat(page)
    draw = random.Random(seed)
    records = []
    words = (f"w{number}" for number in count())
    tabs = [Tab(one, records, words) for one in (page, open_tab(page.context, page.url))]

    def observe():
        return sorted(stored_turns(page)), [tab.page.evaluate(SCREEN) for tab in tabs]

    for step in range(STEPS):
        acting = draw.choice(tabs)
        action, *arguments = draw.choice(acting.list_actions(draw))
        print(step, tabs.index(acting), action.__name__)
        action(*arguments)
        for tab in tabs:
            tab.follow_other_tab()
        stored = sorted([turn[:2] for turn in record.turns] for record in records)
        expected = stored, [tab.expected_screen() for tab in tabs]
        try:
            wait_until(lambda expected=expected: observe() == expected, TIMEOUT_MS / 1000)
        finally:
            assert observe() == expected
