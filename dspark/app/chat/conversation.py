"""The state of a terminal chat with a running server: it asks questions, shows the answers, and keeps the turns.

A *turn* is a question with its answer. `/save` writes the conversation to a file, and `--resume` or `/resume` continues
it. That file also records the model, so that no other model continues it unnoticed. A model's *card* is its entry in
/v1/models, and has a `status` only on a multi-model server.
"""

import secrets
import shlex
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from copy import replace
from dataclasses import dataclass, field

from rich.console import Console

from dspark.app.chat import attachments, models, saved, typed_paths
from dspark.app.chat.answer import ChatAnswer, verdict
from dspark.app.chat.client import ChatClient, ChatError
from dspark.app.chat.display import ChatDisplay
from dspark.app.chat.exchange import ChatExchange
from dspark.app.chat.history import ChatHistory, UserQuestion
from dspark.app.chat.models import ChatModel
from dspark.app.chat.saved_format import ChatFileRecord
from dspark.app.chat.screen import without_echo


@dataclass(frozen=True, slots=True)
class ChatOptions:
    """The options of `dspark run` or `dspark chat`. None leaves a parameter to the server."""

    url: str
    temperature: float | None
    max_tokens: int | None
    system: str | None
    prompt: str | None
    """The only question, or None for an interactive chat."""
    api_key: str | None = field(default=None, repr=False)
    compare: bool = False
    """Whether the only question is answered twice, without and with speculation."""
    encoding: str | None = None
    """The encoding of piped text and attached files, or None to detect it."""
    has_server_ended: Callable[[], bool] = lambda: False
    """Returns whether the server that this chat has started has exited."""
    shows_statistics: bool = True
    shows_prefill: bool = True
    """Whether a line may show a prefill's progress. A server that logs to this terminal would garble it."""
    images: Sequence[attachments.AttachedImage] = ()
    """The images of the first question."""
    files: Sequence[attachments.TextFile] = ()
    """The text files of the first question."""
    think: bool | None = None
    """Whether the model reasons before it answers."""
    model: str | None = None
    """The `model` field of each request, which chooses among a server's models."""
    target: str | None = None
    """The model's name or path as `dspark run` got it. The server may list that model under another name."""
    resumed: saved.SavedChat | None = None
    is_model_explicit: bool = False
    """Whether the user has named the model, which then replaces the `resumed` conversation's model."""


class TerminalChat:
    """The turns so far and the endpoint that they go to. `console` shows the answers, and `notes` everything else.

    `attached_images` and `attached_files` go with the next question. `saved_chat` is None until the user saves.
    `model` is the model that answers. A saved conversation keeps its own model until the user names another.
    """

    def __init__(self, options: ChatOptions, console: Console, notes: Console) -> None:
        self.options = options
        self.display = ChatDisplay(console, notes)
        self.client = ChatClient(options.url, options.api_key, options.model, options.has_server_ended)
        self.model = ChatModel("")
        self.history = ChatHistory(options.system)
        self.think = options.think
        self.last_answer = ChatAnswer()
        self.attached_images = list(options.images)
        self.attached_files = list(options.files)
        self.saved_chat: saved.SavedChat | None = None
        self._saved_model: ChatModel | None = None  # the file's model, while another model answers
        self._default_system = options.system  # the system prompt after /new
        self._default_think = options.think  # the reasoning switch after /new
        self._unanswered_text: str | None = None  # the last question, if it has failed
        self._has_unsaved_retry = False  # a retry must be saved even if it repeats the saved answer
        self._has_several_models = False

    def connect(self) -> None:
        """Choose the model, and load the conversation of `--resume`. Raises ChatError."""
        resumed = self.options.resumed
        if resumed and not (self.options.model or self.options.target):
            card = self._find_saved_card(resumed)
        else:
            card = self.client.model_card()
        self.model = models.identify(self.client, card, self.options.target)
        self._has_several_models = "status" in card
        # A multi-model server reorders its list, so the first model there may change. Pin the name.
        if self._has_several_models or resumed:
            self.client = replace(self.client, chosen_model=self.model.name)
        if resumed:
            self._load_saved_chat(resumed)
            self._apply_options(resumed)
        if self.options.prompt is not None:
            self.history = self.history.with_all_turns_sent()

    def resume(self, chat: saved.SavedChat) -> None:
        """Continue a saved conversation, with its own settings but with the current model."""
        self._load_saved_chat(chat)
        if self.options.system not in (None, self.history.system):
            self.display.note("This conversation keeps its own system prompt, which /system shows.")
        saved_model = models.read_saved(chat.record)
        if not self.model.is_same(saved_model):
            self.display.warn(
                f"This conversation was held with {saved_model.describe_beside(self.model)}, "
                f"and goes on with {self.model.describe()}. "
                "Its file keeps the former, unless you choose a model with /model."
            )

    def begin_anew(self) -> None:
        """Forget the turns and the attachments, and leave any saved conversation as it is."""
        self.saved_chat = None
        self._saved_model = None
        self._has_unsaved_retry = False
        self._unanswered_text = None
        self.history = ChatHistory(self._default_system)
        self.think = self._default_think
        self.attached_images = []
        self.attached_files = []

    def set_system(self, system: str | None) -> None:
        """Set the system prompt of this conversation, and of those that /new begins."""
        self._default_system = system
        self.history = replace(self.history, system=system)

    def set_think(self, think: bool) -> None:
        """Switch reasoning for this conversation, and for those that /new begins."""
        self._default_think = think
        self.think = think

    def switch_model(self, name: str) -> None:
        """Let another of the server's models answer from now on. Raises ChatError."""
        card = replace(self.client, chosen_model=name).model_card()
        self.client = replace(self.client, chosen_model=card["id"])
        self._saved_model = None
        if card["id"] != self.model.name:
            target = None if self._has_several_models else self.options.target
            self.model = models.identify(self.client, card, target)
            self.history = self.history.with_all_turns_sent()  # the new model may fit more turns

    def ask(self, text: str) -> None:
        """Add one turn. Raises ChatError, and then the conversation stays as it was."""
        self._unanswered_text = text
        self._detect_model_change()
        exchange = self._build_exchange(self.history, self._build_question(text))
        earlier_history = self.history
        self._stream(exchange)
        self._append_turn(exchange)  # before anything is printed, so that a late Ctrl-C cannot lose the turn
        self._report_turn(exchange.answer, earlier_history)

    def retry(self) -> None:
        """Ask the last question again. Its earlier answer stays unless the new answer completes. Raises ChatError."""
        if self._unanswered_text is not None:
            self.ask(self._unanswered_text)
            return
        if not self.history.turns:
            self.display.note("There is no question yet to ask again.")
            return
        self._detect_model_change()
        earlier_history = self.history
        question = earlier_history.turns[-1].question
        exchange = self._build_exchange(earlier_history.without_last_turn(), question)
        self._stream(exchange)
        is_answered = bool(exchange.answer.text) and not exchange.answer.is_stopped
        if is_answered:
            self._has_unsaved_retry = True
            self.history = exchange.history_with_answer()
        self._report_turn(exchange.answer, earlier_history)
        if not is_answered:
            self.display.note("The earlier answer stays.")

    def compare(self, text: str) -> None:
        """Answer a question without and with drafts. Without `text`, repeat the last question, and add no turn."""
        history = self.history
        if text:
            self._unanswered_text = text
            question = self._build_question(text)
        elif history.turns:
            question = history.turns[-1].question
            history = history.without_last_turn()
        else:
            self.display.note("There is no question yet: write one after /compare.")
            return
        seed = secrets.randbits(31)
        answers = []
        for title, speculate in (("Without drafts:", False), ("With drafts:", True)):
            self.display.console.print(title, style="bold")
            exchange = self._build_exchange(history, question, may_continue=False)
            # One seed makes the texts equal. Separate salts keep the second request from hitting the prefix cache.
            self._stream(exchange, seed=seed, cache_salt=secrets.token_hex(8), dspark_speculate=speculate)
            if text and speculate and not exchange.answer.is_stopped:
                self._append_turn(exchange)
            self._report_answer(exchange.answer)
            if exchange.answer.is_stopped:
                return
            self.display.report_drop(history, exchange.history)
            history = exchange.history
            answers.append(exchange.answer)
        self.warn_of_workers()
        self.display.console.print(verdict(*answers), style="bold", markup=False)

    def as_record(self) -> ChatFileRecord:
        """Return what there is to save. This asks nothing of the server, which may be gone."""
        model = self._saved_model or self.model
        return ChatFileRecord(
            model=model.name, target=model.target, path_digest=model.path_digest, think=self.think, history=self.history
        )

    @property
    def has_unsaved_turns(self) -> bool:
        saved_turns = self.saved_chat.record.history.turns if self.saved_chat else ()
        return self._has_unsaved_retry or self.history.turns != saved_turns

    def save_new_turns(self) -> None:
        """Bring the file of a saved conversation up to date. Raises UserError."""
        if self.saved_chat and self.has_unsaved_turns:
            name = self.saved_chat.name
            self.saved_chat = saved.update(self.saved_chat, self.as_record())
            self._has_unsaved_retry = False
            if self.saved_chat.name != name:
                self.display.warn(
                    f"{name!r} was changed elsewhere, so this conversation is saved as {self.saved_chat.name!r}."
                )

    def warn_of_workers(self) -> None:
        """Say if one of the server's draft workers is down or idle. The answers would not show that."""
        with suppress(ChatError):  # a proxy may pass on /v1 alone
            self.display.report_workers(self.client.engine())

    def is_cut_by_server(self, answer: ChatAnswer) -> bool:
        """Return whether the answer ended at a limit that the user has not asked for."""
        if answer.facts.get("is_base_model") and not answer.facts["is_context_full"]:
            return False  # its text has no end, so a limit is the usual way to stop
        return answer.is_cut and answer.tokens != self.options.max_tokens

    def _detect_model_change(self) -> None:
        """Notice if a single-model server has restarted with another model since the last answer. Raises ChatError."""
        if self.client.chosen_model or self.options.target or not self.last_answer.text:
            return
        cards = self.client.list_cards()
        if any(card["id"] == self.model.name for card in cards):
            return
        card = cards[0]
        warning = f"The server has restarted with {card['id']} in place of {self.model.name}."
        if self.saved_chat:
            self._saved_model = self._saved_model or self.model
            warning += " The saved conversation keeps its model, unless you choose one with /model."
        self.display.warn(warning)
        self.model = models.identify(self.client, card)

    def _find_saved_card(self, chat: saved.SavedChat) -> models.Card:
        saved_model = models.read_saved(chat.record)
        if card := models.find_card(self.client, saved_model):
            return card
        names = [card["id"] for card in self.client.list_cards()]
        has_same_name = saved_model.name in names
        other_name = saved_model.name if has_same_name else names[0]
        remark = f": its {other_name} has other files" if has_same_name else ""
        command = ["dspark", "chat", "--url", self.options.url, "--resume", chat.name, "--model", other_name]
        raise ChatError(
            f"{chat.name!r} was held with {saved_model.describe()}, which {self.options.url} does not have{remark}. "
            f"Serve that model, or go on with another one, as by: {shlex.join(command)}"
        )

    def _load_saved_chat(self, chat: saved.SavedChat) -> None:
        self.saved_chat = chat
        self._saved_model = ChatModel(chat.record.model, chat.record.target, chat.record.path_digest)
        self._unanswered_text = None
        self.history = chat.record.history
        self.think = chat.record.think
        for loss in saved.describe_lost_attachments(chat):
            self.display.warn(f"warning: {loss}")

    def _apply_options(self, chat: saved.SavedChat) -> None:
        """Let the command line change the conversation that it opens, and announce each change."""
        options = self.options
        changes = []
        if options.system not in (None, self.history.system):
            self.history = replace(self.history, system=options.system)
            changes.append("the system prompt of --system")
        if options.think not in (None, self.think):
            self.think = options.think
            changes.append("reasoning on" if options.think else "reasoning off")
        saved_model = models.read_saved(chat.record)
        if options.is_model_explicit:
            self._saved_model = None
        if options.is_model_explicit and not (self.model.name == saved_model.name and self.model.is_same(saved_model)):
            changes.append(f"the model {self.model.describe()} in place of {saved_model.describe_beside(self.model)}")
        if changes:
            self.display.warn(f"From its next turn on, {chat.name!r} has {' and '.join(changes)}.")

    def _build_question(self, text: str) -> UserQuestion:
        if self.options.prompt is None:  # for a one-shot question, the command has already raised an error instead
            self._warn_of_unsent_images(text)
        return UserQuestion(text, tuple(self.attached_images), tuple(self.attached_files))

    def _warn_of_unsent_images(self, text: str) -> None:
        sent_images = [image for turn in self.history.sent_turns for image in turn.question.images if image.url]
        visible_paths = {image.path for image in sent_images + self.attached_images}
        for path in typed_paths.find_images(text):
            if attachments.real_path(path) not in visible_paths:
                self.display.warn(
                    f"warning: the image {path} is not sent, so the model sees only its name. Use /image FILE."
                )

    def _build_exchange(
        self, history: ChatHistory, question: UserQuestion, *, may_continue: bool = True
    ) -> ChatExchange:
        """Prepare a request. A one-shot question drops no old turns to fit, because a script would never notice."""
        may_drop = self.options.prompt is None
        return ChatExchange(
            self.client, history, question, self.options.max_tokens, may_drop, may_continue=may_drop and may_continue
        )

    def _stream(self, exchange: ChatExchange, **fields: object) -> None:
        """Stream one answer to the console. Ctrl-C stops it, which cancels it at the server."""
        self.last_answer = exchange.answer
        exchange.shows_prefill = self.options.shows_prefill
        fields["enable_thinking"] = self.think
        try:
            with without_echo(self.display.console):
                # Only the question itself may load the model, or a server that unloads idle models would load it twice.
                is_loaded = not self._has_several_models or self.client.is_model_loaded()
                if not is_loaded and self.options.shows_statistics:
                    self.display.note(f"loading {self.model.name}")
                if self.options.temperature is not None:
                    fields["temperature"] = self.options.temperature
                with closing(exchange.stream(fields)) as pieces:
                    self.display.show_answer(pieces)
        except KeyboardInterrupt:
            exchange.answer.is_stopped = True

    def _append_turn(self, exchange: ChatExchange) -> None:
        if exchange.answer.text:
            self.history = exchange.history_with_answer()
            self._unanswered_text = None
            self.attached_images = []
            self.attached_files = []

    def _report_turn(self, answer: ChatAnswer, earlier_history: ChatHistory) -> None:
        """Report an answer's statistics, any dropped turns, and any draft workers that are down."""
        self._report_answer(answer)
        self.display.report_drop(earlier_history, self.history)
        if not answer.is_stopped:
            self.warn_of_workers()

    def _report_answer(self, answer: ChatAnswer) -> None:
        """Show an answer's statistics, any reason for its early end, and any note about the model."""
        if answer.is_stopped:
            self.display.warn("[stopped]")
            return
        if self.options.shows_statistics:
            self.display.note(answer.summary())
        if self.is_cut_by_server(answer):
            self.display.warn(
                "warning: the answer was cut off by the server's limit: see --max-context and --max-tokens."
            )
        elif answer.is_cut:
            self.display.note("The answer reached its limit: --max-tokens allows more.")
        if answer.facts.get("is_base_model"):
            self.display.show_model_note(f"{self.model.name} has no chat template, so it continues your text.")
        self.display.show_model_note(answer.facts.get("note"))
