"""A terminal chat over a running endpoint: accepted draft tokens in green, speed and acceptance under each answer.

It keeps the conversation and ends on Ctrl-D; Ctrl-C stops the current answer, which cancels it at the server.
"""

from __future__ import annotations

import importlib
import re
import secrets
import time
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass, field
from typing import Any

from rich.cells import cell_len
from rich.console import Console
from rich.text import Text

from dspark.app.chat_client import ChatError, Client

DRAFT_STYLE = "green"
TARGET_STYLE = "default"
HELP = """\
/compare [TEXT]  answer TEXT, or the last question, without and with drafts
/new             forget the conversation
/exit            end, as Ctrl-D does; Ctrl-C stops an answer
Begin with // to send a line that begins with a slash."""
_COMMAND = re.compile(r"/([a-z?]+)(?:\s+(.*))?", re.IGNORECASE)
_EVEN = 1.05
"""Times that differ by less than this factor count as equal."""
_MARGIN = 6
"""Columns kept free for the rest of a word, which may come with the next token."""

Messages = list[dict[str, str]]


@dataclass(frozen=True, slots=True)
class ChatOptions:
    """What the command line asked for; None leaves a parameter to the server."""

    url: str
    temperature: float | None
    max_tokens: int | None
    system: str | None
    prompt: str | None
    api_key: str | None = field(default=None, repr=False)
    compare: bool = False


@dataclass(slots=True)
class Answer:
    """seconds: from the request to its last event. speculation: the server's counts, which come with that event."""

    text: str = ""
    tokens: int = 0
    seconds: float = 0.0
    is_cut: bool = False
    is_stopped: bool = False
    speculation: dict[str, Any] = field(default_factory=dict)
    column: int = 0
    thought: str = ""

    def wrapped(self, piece: str, width: int) -> str:
        """The next piece of text with line ends between its words, where a terminal would cut one. Code stays whole."""
        words = re.split(r"(?=[ \n])", piece)
        is_code = (self.text + piece).count("```") % 2
        for index, word in enumerate(words):
            if word.startswith(" ") and not is_code and self.column + cell_len(word) > width - _MARGIN:
                words[index] = word = f"\n{word[1:]}"
            self.column = cell_len(word[1:]) if word.startswith("\n") else self.column + cell_len(word)
        return "".join(words)

    def summary(self) -> str:
        speed = f"{self.tokens} tokens in {self.seconds:.1f} s, {self.tokens / max(self.seconds, 1e-6):.1f} tokens/s"
        cut = "\nThe answer reached its limit: --max-tokens allows more." * self.is_cut
        accepted, verified = self.speculation.get("accepted", 0), self.speculation.get("verified", 0)
        if not verified:
            return f"{speed}, no drafts{cut}"
        per_step = self.speculation.get("mean_tokens_per_step", 0)
        share = f"{accepted} of {verified} draft tokens accepted ({accepted / verified:.0%})"
        return f"{speed}\n{share}, {per_step:.2f} tokens per step{cut}"


def verdict(alone: Answer, drafted: Answer) -> str:
    """Of the same request without and with drafts."""
    times = f"{alone.seconds:.1f} s without drafts, {drafted.seconds:.1f} s with them"
    if (alone.thought, alone.text) != (drafted.thought, drafted.text):
        return f"{times}, but the texts differ: in bf16 and on GPUs a near-tie can fall the other way."
    if not drafted.speculation.get("verified"):
        return "The text is the same, but no drafts were used: the server's log says why."
    gain = alone.seconds / drafted.seconds
    speed = f"{gain:.2f} times as fast" if gain > _EVEN else "slower" if gain < 1 / _EVEN else "about as fast"
    return f"{times}: {speed}. The text is the same."


@dataclass
class Conversation:
    """Messages so far and the endpoint that they go to."""

    options: ChatOptions
    console: Console
    messages: Messages = field(default_factory=list)
    clock: Callable[[], float] = time.perf_counter

    @property
    def client(self) -> Client:
        return Client(self.options.url, self.options.api_key)

    def ask(self, text: str) -> None:
        """One turn. Raises ChatError, and then the conversation stays as it was."""
        messages = [*self.messages, {"role": "user", "content": text}]
        self._keep(messages, self._answer(messages))

    def compare(self, text: str) -> None:
        """A turn that is answered twice; without text, the last one again."""
        messages = [*self.messages, {"role": "user", "content": text}] if text else self.messages[:-1]
        if not messages:
            self._note("There is no question yet: write one after /compare.")
            return
        seed, answers = secrets.randbits(31), []
        for title, speculate in (("Without drafts:", False), ("With drafts:", True)):
            self.console.print(title, style="bold")
            # One seed makes the texts equal. A salt for each keeps the second from finding its prompt in the cache.
            answers.append(
                self._answer(messages, seed=seed, cache_salt=secrets.token_hex(8), dspark_speculate=speculate)
            )
            if answers[-1].is_stopped:
                return
        self.console.print(verdict(*answers), style="bold", markup=False)
        if text:
            self._keep(messages, answers[-1])

    def obey(self, line: str) -> None:
        """What the user has typed. Raises EOFError at the end of the chat, and ChatError."""
        command = _COMMAND.fullmatch(line := line.strip())
        match command and command[1].lower():
            case None if line:
                self.ask(line[1:] if line.startswith("//") else line)
            case None:
                pass
            case "help" | "?":
                self._note(HELP)
            case "compare":
                self.compare((command and command[2]) or "")
            case "new" | "clear" | "reset":
                self.messages = []
                self._note("The conversation is forgotten.")
            case "exit" | "quit" | "bye":
                raise EOFError
            case unknown:
                self._note(f"There is no command /{unknown}.\n{HELP}")

    def _note(self, text: str) -> None:
        self.console.print(text, style="dim", markup=False)

    def _keep(self, messages: Messages, answer: Answer) -> None:
        if answer.text:
            self.messages = [*messages, {"role": "assistant", "content": answer.text}]

    def _answer(self, messages: Messages, **fields: object) -> Answer:
        """Stream one answer to the console."""
        options, answer = self.options, Answer()
        fields |= {"temperature": options.temperature, "max_tokens": options.max_tokens}
        fields["messages"] = [{"role": "system", "content": options.system}] * bool(options.system) + messages
        began = self.clock()
        try:
            with closing(self.client.stream(fields)) as events:
                for event in events:
                    self._show(event, answer)
        except KeyboardInterrupt:
            answer.is_stopped = True
            self.console.print("\n[stopped]", style="yellow", markup=False)
        except ChatError:
            self.console.print(end="\n" * bool(answer.text or answer.thought))
            raise
        else:
            answer.seconds = self.clock() - began
            self._note(f"\n{answer.summary()}")
        return answer

    def _show(self, event: dict[str, Any], answer: Answer) -> None:
        if event.get("usage"):
            answer.tokens, answer.speculation = event["usage"]["completion_tokens"], event.get("speculation") or {}
        for choice in event["choices"]:
            piece: str = choice["delta"].get("content") or ""
            flags = (choice.get("dspark") or {}).get("from_draft") or [False]
            # Text of one step cannot be cut at token borders inside a character: the step's majority colours it.
            style = DRAFT_STYLE if sum(flags) * 2 >= len(flags) and any(flags) else TARGET_STYLE
            if thought := choice["delta"].get("reasoning"):
                self.console.print(Text(thought, style="dim"), end="", soft_wrap=True)
                answer.thought += thought
            if piece and answer.thought and not answer.text:
                self.console.print(end="\n" if answer.thought.endswith("\n") else "\n\n")
            shown = answer.wrapped(piece, self.console.width) if self.console.is_terminal else piece
            self.console.print(Text(shown, style=style), end="", soft_wrap=True)
            answer.text += piece
            answer.is_cut |= choice.get("finish_reason") == "length"


def run(options: ChatOptions) -> int:
    """The chat loop; returns the exit status."""
    console = Console(highlight=False)
    conversation = Conversation(options, console)
    turn = conversation.compare if options.compare else conversation.ask
    try:
        if options.prompt is not None:
            turn(options.prompt)
            return 0
        console.print(f"{conversation.client.model()} at {options.url}", markup=False)
        console.print("Accepted drafts are ", Text("green", style=DRAFT_STYLE), ". /help lists the commands.", sep="")
        with suppress(ImportError):
            importlib.import_module("readline")  # gives `input` its arrow keys and history
        while True:
            try:
                conversation.obey(input("> "))
            except ChatError as error:  # a prompt that is too long, a server that restarts: the chat goes on
                _complain(console, error)
    except (EOFError, KeyboardInterrupt):
        console.print()
        return 0
    except ChatError as error:
        _complain(console, error)
        return 1


def _complain(console: Console, error: ChatError) -> None:
    console.print(f"dspark chat: {error}", style="red", markup=False)
