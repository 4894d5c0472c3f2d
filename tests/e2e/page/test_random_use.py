"""Two tabs send, stop, edit, regenerate, switch, delete and reload at random, against a model of what is stored."""

import random
from dataclasses import dataclass, field
from itertools import count

import pytest

from tests.e2e.page.browsing import (
    TIMEOUT_MS,
    contents,
    delete,
    leave_chat,
    new_chat,
    open_tab,
    reload,
    send,
    stored_turns,
)
from tests.e2e.page.streams import Stream, Streams
from tests.support.processes import wait_until

pytestmark = pytest.mark.slow

STEPS = 40
SCREEN = """() => [
    [...document.querySelectorAll(".turn:not(.running, .failed) .answer")].map((answer) => answer.textContent),
    document.querySelector("#prompt").value,
]"""


@dataclass(eq=False)
class Record:
    """A saved chat. Its turns are pairs of a question and an answer."""

    turns: list


@dataclass
class Attempt:
    stream: Stream
    question: str
    index: int
    fragment: str
    is_edit: bool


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

    def begin(self, question, index, *, is_edit=False):
        stream = self.streams.next()
        assert contents(stream.request) == [*(text for turn in self.shown.turns[:index] for text in turn), question]
        self.shown.attempt = Attempt(stream, question, index, next(self.words), is_edit)
        stream.write(self.shown.attempt.fragment)
        self.page.wait_for_selector(f".running .answer :text-is('{self.shown.attempt.fragment}')")

    def send(self):
        send(self.page, question := next(self.words))
        self.draft_by_chat[self.shown] = ""
        self.begin(question, len(self.shown.turns))

    def edit(self, index):
        self.page.click(f".edit >> nth={index}")
        send(self.page, question := next(self.words))
        self.begin(question, index, is_edit=True)

    def regenerate(self):
        self.page.click(".regenerate:visible")
        self.begin(self.shown.turns[-1][0], len(self.shown.turns) - 1)

    def type(self):
        self.draft_by_chat[self.shown] = next(self.words)
        self.page.fill("#prompt", self.draft_by_chat[self.shown])

    def finish(self, chat):
        chat.attempt.stream.finish("!")
        self.commit(chat, chat.attempt.fragment + "!")

    def stop(self):
        self.page.click("#stop")
        attempt = self.shown.attempt
        if attempt.is_edit:
            assert self.page.input_value("#prompt") == attempt.question
            self.page.press("#prompt", "Escape")
        self.interrupt(self.shown)

    def reload(self):
        reload(self.page)
        for chat in self.chats:
            if chat.attempt:
                self.interrupt(chat)

    def interrupt(self, chat):
        """Only an answer that replaces nothing is kept as a fragment."""
        if chat.attempt.index == len(chat.turns):
            self.commit(chat, chat.attempt.fragment)
        chat.attempt = None

    def commit(self, chat, answer):
        is_outdated = chat.record and chat.record.turns != chat.turns
        chat.turns = [*chat.turns[: chat.attempt.index], (chat.attempt.question, answer)]
        chat.attempt = None
        if chat.was_deleted:
            return
        if is_outdated or not chat.record:
            chat.record = Record([])
            self.records.append(chat.record)
        chat.record.turns = chat.turns

    def new_chat(self):
        new_chat(self.page)
        self.shown = Chat()
        self.chats.append(self.shown)

    def open(self, record):
        self.page.click("#list")
        leave_chat(self.page, f".resume:has(.title:text-is('{record.turns[0][0]}')):not(:has-text('Not saved'))")
        self.page.wait_for_selector("#library", state="hidden")
        self.shown = next((chat for chat in self.chats if chat.record is record), None) or Chat(record.turns, record)
        if self.shown not in self.chats:
            self.chats.append(self.shown)

    def delete(self, record):
        delete(self.page, record.turns[0][0], nth=-1)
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
        titles = [record.turns[0][0] for record in self.records]
        unambiguous = [record for record in self.records if titles.count(record.turns[0][0]) == 1]
        actions = [(self.finish, chat) for chat in running] * 3
        actions += [(self.stop,)] * 2 if shown.attempt else [(self.send,)] * 4 + [(self.type,)]
        if shown.turns:
            actions += [(self.new_chat,)]
        if shown.turns and not shown.attempt:
            actions += [(self.regenerate,), (self.edit, draw.randrange(len(shown.turns)))] * 2
        if unambiguous:
            actions += [(self.open, draw.choice(unambiguous))] * 3 + [(self.delete, draw.choice(unambiguous))]
        # A reload during an edit or a conflict moves the question to the message box, which other tests follow.
        if not any(chat.attempt.is_edit or chat.was_deleted or self._is_outdated(chat) for chat in running):
            actions += [(self.reload,)]
        return actions

    def _is_outdated(self, chat):
        return chat.record and chat.record.turns != chat.turns

    def expected_screen(self):
        shown = self.shown
        turns = shown.turns[: shown.attempt.index] if shown.attempt else shown.turns
        return [[answer for _, answer in turns], self.draft_by_chat.get(shown, "")]


@pytest.mark.parametrize("seed", range(2))
def test_what_is_stored_and_shown_follows_the_model(page, seed):
    page.click("#list")
    page.check("#save-all")
    page.keyboard.press("Escape")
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
        expected = sorted(record.turns for record in records), [tab.expected_screen() for tab in tabs]
        try:
            wait_until(lambda expected=expected: observe() == expected, TIMEOUT_MS / 1000)
        finally:
            assert observe() == expected
