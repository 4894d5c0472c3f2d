"""A terminal chat over a running endpoint: accepted draft tokens in green, speed and acceptance under each answer.

It keeps the conversation and ends on Ctrl-D; Ctrl-C stops the current answer, which cancels it at the server.
Answers go to standard output. Reasoning, statistics, notes and errors go to standard error.
"""

from __future__ import annotations

import os
import re
import secrets
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from itertools import groupby
from typing import Any, NamedTuple

from rich.console import Console
from rich.text import Text

from dspark.app.chat import attachments, piped_text, typed_paths
from dspark.app.chat.client import ChatError, Client
from dspark.app.chat.markdown import DRAFT_STYLE, sanitize
from dspark.app.chat.screen import Plain, Rendered, can_redraw, without_echo
from dspark.errors import UserError
from dspark_spark.monitoring import pool_view

HELP = """\
/compare [TEXT]  answer TEXT, or the last question, without and with drafts
/image [FILE]    attach FILE to the next question, or remove the attached images
/new             forget the conversation
/exit            end, as Ctrl-D does; Ctrl-C stops an answer
A pasted block is one question, and Alt+Enter begins a new line.
Begin with // to send a line that begins with a slash."""
_COMMAND = re.compile(r"/([a-z?]+)(?:\s+(.*))?", re.IGNORECASE)
_COMPARED_BLOCK = re.compile(r"/(compare)\s+(.*)", re.IGNORECASE | re.DOTALL)
_TIE_FACTOR = 1.05
"""Times that differ by less than this factor count as equal."""

EXIT_FAILED = 1
EXIT_CUT_OFF = 3
EXIT_INTERRUPTED = 130

Messages = list[dict[str, Any]]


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
    encoding: str | None = None
    shows_statistics: bool = True
    fails_if_cut: bool = True
    """Whether the exit status reports an answer that was cut off by a limit other than `max_tokens`."""
    images: Sequence[attachments.Image] = ()
    """The images of the first question."""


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

    def summary(self) -> str:
        speed = f"{self.tokens} tokens in {self.seconds:.1f} s, {self.tokens / max(self.seconds, 1e-6):.1f} tokens/s"
        accepted = self.speculation.get("accepted", 0)
        verified = self.speculation.get("verified", 0)
        if not verified:
            return f"{speed}, no drafts"
        acceptance_length = self.speculation.get("mean_tokens_per_step", 0)
        share = f"{accepted} of {verified} draft tokens accepted ({accepted / verified:.0%})"
        return f"{speed}\n{share}, acceptance length {acceptance_length:.2f}{self._sources()}"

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
    """Messages so far and the endpoint that they go to. `console` shows the answers, and `notes` everything else."""

    options: ChatOptions
    console: Console
    notes: Console
    messages: Messages = field(default_factory=list)
    clock: Callable[[], float] = time.perf_counter
    last_answer: Answer = field(default_factory=Answer)
    attached_images: list[attachments.Image] = field(default_factory=list)
    """The images of the next question."""
    _sent_paths: set[str] = field(default_factory=set)
    """The files of the images that `messages` has."""
    _warned: set[tuple[str, str, bool]] = field(default_factory=set)

    def __post_init__(self) -> None:
        self.attached_images += self.options.images

    @property
    def client(self) -> Client:
        return Client(self.options.url, self.options.api_key)

    def ask(self, text: str) -> None:
        """One turn. Raises ChatError, and then the conversation stays as it was."""
        messages = [*self.messages, self._question(text)]
        self._keep(messages, answer := self._answer(messages))
        if not answer.is_stopped:
            self.warn_of_workers()

    def compare(self, text: str) -> None:
        """A turn that is answered twice; without text, the last one again."""
        messages = [*self.messages, self._question(text)] if text else self.messages[:-1]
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
                    self.notes.print(head + worker.why, style=style, markup=False)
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
            case "image":
                self._attach((command and command[2]) or "")
            case "new" | "clear" | "reset":
                self.messages = []
                self._sent_paths.clear()
                self.attached_images = []
                self._note("The conversation is forgotten.")
            case "exit" | "quit" | "bye":
                raise EOFError
            case unknown:
                self._note(f"There is no command /{unknown}.\n{HELP}")

    def _note(self, text: str) -> None:
        self.notes.print(text, style="dim", markup=False)

    def _warn(self, text: str) -> None:
        self.notes.print(sanitize(text), style="yellow", markup=False)

    def _attach(self, typed_path: str) -> None:
        """Run the command /image, which attaches either all of its files or none."""
        if not typed_path:
            self.attached_images = []
            self._note("No image is attached now. To attach one, name its file after /image.")
            return
        paths = typed_paths.parse(typed_path)
        try:
            self.attached_images += [attachments.read_image(path) for path in paths]
        except UserError as error:
            raise ChatError(str(error)) from None
        for path in paths:
            self._note(sanitize(f"{path.name} goes with the next question."))

    def _question(self, text: str) -> dict[str, Any]:
        """Build the user's message with the attached images, and warn of each image file that it only names."""
        visible_paths = self._sent_paths | {image.path for image in self.attached_images}
        remedy = "/image FILE" if self.options.prompt is None else "--image FILE"
        for path in typed_paths.find_images(text):
            if attachments.real_path(path) not in visible_paths:
                self._warn(f"warning: the image {path} is not sent, so the model sees only its name. Use {remedy}.")
        return attachments.user_message(text, self.attached_images)

    def is_cut_by_server(self, answer: Answer) -> bool:
        """Return whether the answer ended at a limit that the user has not asked for."""
        return answer.is_cut and answer.tokens != self.options.max_tokens

    def _keep(self, messages: Messages, answer: Answer) -> None:
        if answer.text:
            self.messages = [*messages, {"role": "assistant", "content": answer.text}]
            self._sent_paths.update(image.path for image in self.attached_images)
            self.attached_images = []

    def _answer(self, messages: Messages, **fields: object) -> Answer:
        """Stream one answer to the console."""
        options = self.options
        answer = self.last_answer = Answer()
        fields |= {"temperature": options.temperature, "max_tokens": options.max_tokens}
        system_messages = [{"role": "system", "content": options.system}] if options.system else []
        fields["messages"] = system_messages + messages
        began = self.clock()
        try:
            with without_echo(self.console), closing(self.client.stream(fields)) as events:
                self._show(self._pieces(events, answer, began), answer)
        except KeyboardInterrupt:
            answer.is_stopped = True
            self._warn("[stopped]")
            return answer
        if options.shows_statistics:
            self._note(answer.summary())
        if self.is_cut_by_server(answer):
            self._warn("warning: the answer was cut off by the server's limit: see --max-context and --max-tokens.")
        elif answer.is_cut:
            self._note("The answer reached its limit: --max-tokens allows more.")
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
                self.notes.print()
            console = self.notes if is_reasoning else self.console
            view = (Rendered if can_redraw(console) else Plain)(console, is_reasoning)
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
    """Answer the one prompt, the piped lines or the user's input, and return the exit status."""
    # FORCE_COLOR, which many CI systems set, must not put escape sequences into a saved answer.
    console = Console(highlight=False, force_terminal=None if sys.stdout.isatty() else False)
    notes = Console(highlight=False, stderr=True, soft_wrap=not sys.stderr.isatty())
    conversation = Conversation(options, console, notes)
    try:
        if options.prompt is not None:
            return _answer_once(conversation, options.prompt)
        notes.print(sanitize(f"{conversation.client.model()} at {options.url}"), markup=False)
        conversation.warn_of_workers()
        return _chat_at_terminal(conversation) if sys.stdin.isatty() else _answer_piped_lines(conversation)
    except KeyboardInterrupt:
        return EXIT_INTERRUPTED
    except ChatError as error:
        _complain(notes, str(error))
    except OSError as error:  # the client reports its own as ChatError
        _complain(notes, f"the answer cannot be written: {error.strerror}")
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # or the flush at exit would fail again
    return EXIT_FAILED


def _answer_once(conversation: Conversation, prompt: str) -> int:
    if conversation.options.compare:
        conversation.compare(prompt)
    else:
        conversation.ask(prompt)
    answer = conversation.last_answer
    if answer.is_stopped:
        return EXIT_INTERRUPTED
    return EXIT_CUT_OFF if conversation.options.fails_if_cut and conversation.is_cut_by_server(answer) else 0


def _answer_piped_lines(conversation: Conversation) -> int:
    status = 0
    with suppress(EOFError):
        for line in piped_text.read_lines(conversation.options.encoding):
            if not _try_input(conversation, line):
                status = EXIT_FAILED
            if conversation.last_answer.is_stopped:
                return EXIT_INTERRUPTED
    return status


def _chat_at_terminal(conversation: Conversation) -> int:
    notes = conversation.notes
    notes.print("Accepted drafts are ", Text("green", style=DRAFT_STYLE), ". /help lists the commands.", sep="")
    read = _reader(conversation)
    with suppress(EOFError, KeyboardInterrupt):
        while True:
            _try_input(conversation, read())
    notes.print()
    return 0


def _try_input(conversation: Conversation, line: str) -> bool:
    """Handle a line, and return whether that worked. The chat outlasts a refused prompt or a server that restarts."""
    try:
        conversation.handle_input(line)
    except ChatError as error:
        _complain(conversation.notes, str(error))
        if conversation.attached_images:
            conversation.notes.print("Your images stay attached. /image alone removes them.", style="dim")
        return False
    return True


def _reader(conversation: Conversation) -> Callable[[], str]:
    if not can_redraw(conversation.console):
        return lambda: conversation.notes.input("> ")
    from dspark.app.chat.editor import editor  # a tenth of a second, which single questions and pipes do not pay

    return editor().prompt


def _complain(console: Console, problem: str) -> None:
    console.print(sanitize(f"dspark: {problem}"), style="red", markup=False)
