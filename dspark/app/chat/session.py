"""The main loop of `dspark run` and `dspark chat`: for one question, for piped lines, or at a terminal."""

import os
import sys
from collections.abc import Callable
from contextlib import suppress

from rich.text import Text

from dspark.app.chat import piped_text, slash_commands
from dspark.app.chat.client import ChatError
from dspark.app.chat.conversation import ChatOptions, TerminalChat
from dspark.app.chat.exchange import ConversationTooLong
from dspark.app.chat.markdown import DRAFT_STYLE
from dspark.app.chat.screen import can_redraw
from dspark.errors import UserError
from dspark.process.output.streams import escape
from dspark.process.output.styled_console import StyledConsole

EXIT_FAILED = 1
EXIT_CUT_OFF = 3
"""The exit status if the server's limit cuts the answer off, or a resumed conversation does not fit the context."""
EXIT_INTERRUPTED = 130


def run(options: ChatOptions) -> int:
    """Answer the one prompt, the piped lines or the user's input, and return the exit status."""
    # FORCE_COLOR, which many CI systems set, must not put escape sequences into a saved answer.
    console = StyledConsole(force_terminal=None if sys.stdout.isatty() else False)
    notes = StyledConsole(stderr=True, soft_wrap=not sys.stderr.isatty())
    conversation = TerminalChat(options, console, notes)
    try:
        conversation.connect()
        if options.prompt is not None:
            return _answer_once(conversation, options.prompt)
        notes.print(escape(f"{conversation.model.name} at {options.url}"), markup=False)
        _show_demonstration_note(conversation)
        conversation.warn_of_workers()
        status = _chat_at_terminal(conversation) if sys.stdin.isatty() else _answer_piped_lines(conversation)
        _warn_of_unsent_attachments(conversation)
        return status
    except KeyboardInterrupt:
        return EXIT_INTERRUPTED
    except ConversationTooLong as error:
        conversation.display.complain(str(error))
        return EXIT_CUT_OFF
    except ChatError as error:
        conversation.display.complain(str(error))
    except OSError as error:  # from writing, since the client turns its OSErrors into ChatError
        conversation.display.complain(f"the answer cannot be written: {error.strerror}")
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # or the flush at exit would fail again
    return EXIT_FAILED


def _answer_once(conversation: TerminalChat, prompt: str) -> int:
    try:
        if conversation.options.compare:
            conversation.compare(prompt)
        else:
            conversation.ask(prompt)
    finally:
        is_saved = _try_saving(conversation)
    answer = conversation.last_answer
    if answer.is_stopped:
        return EXIT_INTERRUPTED
    if not is_saved:
        return EXIT_FAILED
    _show_demonstration_note(conversation)
    return EXIT_CUT_OFF if conversation.is_cut_by_server(answer) else 0


def _answer_piped_lines(conversation: TerminalChat) -> int:
    status = 0
    with suppress(EOFError):
        for line in piped_text.read_lines(conversation.options.encoding):
            try:
                if not _try_input(conversation, line):
                    status = EXIT_FAILED
            finally:
                if not _try_saving(conversation):
                    status = EXIT_FAILED
            if conversation.last_answer.is_stopped:
                return EXIT_INTERRUPTED
    return status


def _chat_at_terminal(conversation: TerminalChat) -> int:
    notes = conversation.display.notes
    notes.print("Accepted drafts are ", Text("green", style=DRAFT_STYLE), ". /help lists the commands.", sep="")
    conversation.display.show_last_turn(conversation.history)
    read_input = _make_input_reader(conversation)
    is_interrupted = False
    with suppress(EOFError):
        while True:
            # A Ctrl-C that was meant for the answer may come at any later moment, so all work is inside this block.
            try:
                _try_saving(conversation)
                if is_interrupted:
                    conversation.display.note("To end the chat, press Ctrl-D or type /exit.")
                    is_interrupted = False
                _try_input(conversation, read_input())
            except KeyboardInterrupt:
                is_interrupted = True
    notes.print()
    return 0


def _show_demonstration_note(conversation: TerminalChat) -> None:
    """Say if the server runs dspark's tiny default model. Any other model's note comes with its first answer."""
    if sys.stderr.isatty():
        conversation.display.show_model_note(conversation.client.chat_hints().get("note"))


def _warn_of_unsent_attachments(conversation: TerminalChat) -> None:
    names = [image.path for image in conversation.attached_images] + [file.name for file in conversation.attached_files]
    if names:
        conversation.display.warn(f"warning: the chat has ended without an answered question about {', '.join(names)}.")


def _try_input(conversation: TerminalChat, line: str) -> bool:
    """Handle a line, and return whether that worked. The chat survives a refused prompt or a server that restarts."""
    try:
        slash_commands.handle_input(conversation, line)
    except (ChatError, UserError) as error:
        conversation.display.complain(str(error))
        if conversation.attached_images:
            conversation.display.note("Your images stay attached. /image alone removes them.")
        if conversation.attached_files:
            conversation.display.note("Your text files stay attached. /file alone removes them.")
        return False
    return True


def _try_saving(conversation: TerminalChat) -> bool:
    """Save the new turns of a saved conversation. Return False if that fails; the next call then tries again."""
    try:
        conversation.save_new_turns()
    except UserError as error:
        conversation.display.complain(str(error))
        return False
    return True


def _make_input_reader(conversation: TerminalChat) -> Callable[[], str]:
    """Return a function that prompts for the user's next input, with a line editor if the terminal allows that."""
    if not can_redraw(conversation.display.console):
        return lambda: conversation.display.notes.input("> ")
    # The import takes a tenth of a second, which single questions and pipes can skip.
    from dspark.app.chat.editor import editor, read_question

    line_editor = editor()
    return lambda: read_question(line_editor)
