"""A terminal chat over a running endpoint: accepted draft tokens in green, speed and acceptance under each answer.

It keeps the conversation and ends on Ctrl-D; Ctrl-C stops the current answer, which cancels it at the server.
"""

from __future__ import annotations

import re
import secrets
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import groupby
from typing import Any, NamedTuple

from rich.console import Console
from rich.text import Text

from dspark.app.chat.client import ChatError, Client
from dspark.app.chat.markdown import DRAFT_STYLE, sanitize
from dspark.app.chat.screen import Plain, Rendered, can_redraw, without_echo
from dspark_spark.monitoring import pool_view

HELP = """\
/compare [TEXT]  answer TEXT, or the last question, without and with drafts
/new             forget the conversation
/exit            end, as Ctrl-D does; Ctrl-C stops an answer
A pasted block is one question, and Alt+Enter begins a new line.
Begin with // to send a line that begins with a slash."""
_COMMAND = re.compile(r"/([a-z?]+)(?:\s+(.*))?", re.IGNORECASE)
_COMPARED_BLOCK = re.compile(r"/(compare)\s+(.*)", re.IGNORECASE | re.DOTALL)
_TIE_FACTOR = 1.05
"""Times that differ by less than this factor count as equal."""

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


class Piece(NamedTuple):
    text: str
    is_reasoning: bool
    is_drafted: bool


@dataclass(slots=True)
class Answer:
    """One answer and its statistics.

    `seconds` runs from the request to its last event, which brings the server's counts in `speculation`.
    """

    text: str = ""
    tokens: int = 0
    seconds: float = 0.0
    is_cut: bool = False
    is_stopped: bool = False
    speculation: dict[str, Any] = field(default_factory=dict)
    reasoning: str = ""

    @property
    def line_end(self) -> str:
        """An empty answer still has its line."""
        return "" if self.text or self.reasoning else "\n"

    def summary(self) -> str:
        speed = f"{self.tokens} tokens in {self.seconds:.1f} s, {self.tokens / max(self.seconds, 1e-6):.1f} tokens/s"
        cut = "\nThe answer reached its limit: --max-tokens allows more." if self.is_cut else ""
        accepted = self.speculation.get("accepted", 0)
        verified = self.speculation.get("verified", 0)
        if not verified:
            return f"{speed}, no drafts{cut}"
        acceptance_length = self.speculation.get("mean_tokens_per_step", 0)
        share = f"{accepted} of {verified} draft tokens accepted ({accepted / verified:.0%})"
        return f"{speed}\n{share}, acceptance length {acceptance_length:.2f}{self._sources()}{cut}"

    @property
    def used_only_prompt_lookup(self) -> bool:
        """Whether every draft came from prompt lookup.

        It is False for a server of an earlier release, which does not say.
        """
        return bool(self.speculation.get("from_workers", {}).get("verified") == 0)

    def _sources(self) -> str:
        workers = self.speculation.get("from_workers")
        lookup = self.speculation.get("from_copies")
        if not (workers and lookup):
            return ""
        if self.used_only_prompt_lookup:
            return "\nAll came from prompt lookup, and none from a worker."
        if not lookup["verified"]:
            return "\nAll came from workers."
        share = "{accepted} of {verified}".format_map
        return f"\n{share(workers)} came from workers, and {share(lookup)} from prompt lookup."


def verdict(alone: Answer, drafted: Answer) -> str:
    """Compare the answers to one request without and with drafts, in a sentence."""
    times = f"{alone.seconds:.1f} s without drafts, {drafted.seconds:.1f} s with them"
    if (alone.reasoning, alone.text) != (drafted.reasoning, drafted.text):
        return f"{times}, but the texts differ: in bf16 and on GPUs a near-tie can fall the other way."
    if not drafted.speculation.get("verified"):
        return "The text is the same, but no drafts were used: the server's log says why."
    gain = alone.seconds / drafted.seconds
    speed = (
        f"{gain:.2f} times as fast" if gain > _TIE_FACTOR else "slower" if gain < 1 / _TIE_FACTOR else "about as fast"
    )
    if drafted.used_only_prompt_lookup:
        times = times.replace("with them", "with prompt lookup alone")
    return f"{times}: {speed}. The text is the same."


@dataclass
class Conversation:
    """Messages so far and the endpoint that they go to."""

    options: ChatOptions
    console: Console
    messages: Messages = field(default_factory=list)
    clock: Callable[[], float] = time.perf_counter
    _warned: set[tuple[str, str, bool]] = field(default_factory=set)

    @property
    def client(self) -> Client:
        return Client(self.options.url, self.options.api_key)

    def ask(self, text: str) -> None:
        """One turn. Raises ChatError, and then the conversation stays as it was."""
        messages = [*self.messages, {"role": "user", "content": text}]
        self._keep(messages, answer := self._answer(messages))
        if not answer.is_stopped:
            self.warn_of_workers()

    def compare(self, text: str) -> None:
        """A turn that is answered twice; without text, the last one again."""
        messages = [*self.messages, {"role": "user", "content": text}] if text else self.messages[:-1]
        if not messages:
            self._note("There is no question yet: write one after /compare.")
            return
        seed = secrets.randbits(31)
        answers = []
        for title, speculate in (("Without drafts:", False), ("With drafts:", True)):
            self.console.print(title, style="bold")
            # One seed makes the texts equal. A salt for each keeps the second from finding its prompt in the cache.
            answers.append(
                self._answer(messages, seed=seed, cache_salt=secrets.token_hex(8), dspark_speculate=speculate)
            )
            if answers[-1].is_stopped:
                return
        self.warn_of_workers()
        self.console.print(verdict(*answers), style="bold", markup=False)
        if text:
            self._keep(messages, answers[-1])

    def warn_of_workers(self) -> None:
        """Say once why a worker does not draft, and when it does again. No answer shows that: its text is the same."""
        with suppress(ChatError):  # a proxy may pass on /v1 alone
            workers = pool_view.views(self.client.engine())
            # The local drafter is idle by design whenever another machine drafts.
            idle = [one for one in workers if one.is_down or not (one.is_drafting or one.is_own)]
            before = self._warned
            self._warned = {(one.name, one.state, one.is_down) for one in idle}
            for worker in idle:
                if (worker.name, worker.state, worker.is_down) not in before:
                    style, head = ("yellow", "warning: ") if worker.is_down else ("dim", "")
                    self.console.print(head + worker.why, style=style, markup=False)
            if before != self._warned and (drafting := [one.name for one in workers if one.is_drafting]):
                self._note(f"Drafting now: {', '.join(drafting)}")

    def handle_input(self, line: str) -> None:
        """Run the command or ask the question that the user has typed. Raise EOFError to end the chat, or ChatError."""
        # Several lines may be code, whose first indentation or `//` must stay.
        is_block = "\n" in line.strip()
        line = line.rstrip().lstrip("\n") if is_block else line.strip()
        command = (_COMPARED_BLOCK if is_block else _COMMAND).fullmatch(line)
        match command and command[1].lower():
            case None if line:
                self.ask(line[1:] if line.startswith("//") and not is_block else line)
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
        options = self.options
        answer = Answer()
        fields |= {"temperature": options.temperature, "max_tokens": options.max_tokens}
        system_messages = [{"role": "system", "content": options.system}] if options.system else []
        fields["messages"] = system_messages + messages
        began = self.clock()
        try:
            with without_echo(self.console), closing(self.client.stream(fields)) as events:
                self._show(self._pieces(events, answer, began), answer)
        except KeyboardInterrupt:
            answer.is_stopped = True
            self.console.print(f"{answer.line_end}[stopped]", style="yellow", markup=False)
        else:
            self._note(answer.line_end + answer.summary())
        return answer

    def _pieces(self, events: Iterable[dict[str, Any]], answer: Answer, began: float) -> Iterator[Piece]:
        """The text of the events. What else they say goes into the answer."""
        for event in events:
            answer.seconds = self.clock() - began
            if usage := event.get("usage"):
                answer.tokens = usage["completion_tokens"]
                answer.speculation = event.get("speculation") or {}
            for choice in event["choices"]:
                answer.is_cut |= choice.get("finish_reason") == "length"
                flags = (choice.get("dspark") or {}).get("from_draft") or [False]
                # Text of one step cannot be cut at token borders inside a character: the step's majority colours it.
                is_drafted = sum(flags) * 2 >= len(flags)
                for name in ("reasoning", "content"):
                    if text := choice["delta"].get(name):
                        yield Piece(text, name == "reasoning", is_drafted)

    def _show(self, pieces: Iterable[Piece], answer: Answer) -> None:
        """What has come is shown and kept, however the stream ends."""
        for index, (is_reasoning, part) in enumerate(groupby(pieces, lambda piece: piece.is_reasoning)):
            if index:
                self.console.print()
            view = (Rendered if can_redraw(self.console) else Plain)(self.console, is_reasoning)
            texts = []
            try:
                for piece in part:
                    texts.append(piece.text)
                    view.add(piece.text, piece.is_drafted)
            finally:
                if is_reasoning:
                    answer.reasoning += "".join(texts)
                else:
                    answer.text += "".join(texts)
                view.close()


def run(options: ChatOptions) -> int:
    """The chat loop; returns the exit status."""
    console = Console(highlight=False)
    conversation = Conversation(options, console)
    turn = conversation.compare if options.compare else conversation.ask
    try:
        if options.prompt is not None:
            turn(options.prompt)
            return 0
        console.print(sanitize(f"{conversation.client.model()} at {options.url}"), markup=False)
        console.print("Accepted drafts are ", Text("green", style=DRAFT_STYLE), ". /help lists the commands.", sep="")
        conversation.warn_of_workers()
        read = _reader(console)
        while True:
            try:
                conversation.handle_input(read())
            except ChatError as error:  # a prompt that is too long, a server that restarts: the chat goes on
                _complain(console, error)
    except (EOFError, KeyboardInterrupt):
        console.print()
        return 0
    except ChatError as error:
        _complain(console, error)
        return 1


def _reader(console: Console) -> Callable[[], str]:
    if not (sys.stdin.isatty() and can_redraw(console)):
        return partial(input, "> ")
    from dspark.app.chat.editor import editor  # a tenth of a second, which `--prompt` and pipes do not pay

    return editor().prompt


def _complain(console: Console, error: ChatError) -> None:
    console.print(sanitize(f"dspark chat: {error}"), style="red", markup=False)
