"""Recognises and runs the chat's slash commands, such as `/save`. Any other input is a question."""

import re
from collections.abc import Callable

from dspark.app.chat import attachments, saved, typed_paths
from dspark.app.chat.conversation import TerminalChat
from dspark.errors import UserError

HELP = """\
/file [FILE]     attach a text file to the next question, or remove such files
/image [FILE]    attach an image to the next question, or remove the images
/model [NAME]    list the server's models, or let another one answer
/system [TEXT]   show or set the system prompt; /system "" removes it
/retry           replace the last answer by a new one
/think on|off    turn the model's reasoning on or off
/save [NAME]     save the conversation, and each further turn
/list            list the saved conversations
/resume NAME     go on with a saved conversation
/new             begin a new conversation
/compare [TEXT]  answer TEXT, or the last question, without and with drafts
/exit            end, as Ctrl-D does; Ctrl-C stops an answer
A pasted block is one question, and Alt+Enter begins a new line.
Begin with // to send a line that begins with a slash."""
_COMMAND = re.compile(r"/([a-z?]+)(?:\s+(.*))?", re.IGNORECASE)
_BLOCK_COMMAND = re.compile(r"/(compare|system)\s+(.*)", re.IGNORECASE | re.DOTALL)


def handle_input(conversation: TerminalChat, line: str) -> None:
    """Run the command or ask the question that the user has typed.

    Raises EOFError to end the chat, ChatError, or UserError.
    """
    # Several lines may be code, whose first indentation or `//` must stay.
    is_block = "\n" in line.strip()
    line = line.rstrip().lstrip("\n") if is_block else line.strip()
    if command := (_BLOCK_COMMAND if is_block else _COMMAND).fullmatch(line):
        name = command[1].lower()
        if name in _HANDLERS:
            _HANDLERS[name](conversation, command[2] or "")
        elif name in _HANDLERS_WITHOUT_TEXT:
            if command[2]:
                raise UserError(f"/{name} takes no text. To send this line as a question, begin it with //{name}")
            _HANDLERS_WITHOUT_TEXT[name](conversation)
        else:
            conversation.display.note(f"There is no command /{name}.\n{HELP}")
    elif line:
        conversation.ask(line[1:] if line.startswith("//") and not is_block else line)


def _attach_files(conversation: TerminalChat, argument: str) -> None:
    """Attach either all of the named text files or none."""
    if not argument:
        conversation.attached_files = []
        conversation.display.note("No text file is attached now. To attach one, name it after /file.")
        return
    files = attachments.read_text_files(typed_paths.parse(argument), conversation.options.encoding)
    conversation.attached_files += files
    for file in files:
        conversation.display.note(f"{file.name} goes with the next question.")


def _attach_images(conversation: TerminalChat, argument: str) -> None:
    """Attach either all of the named images or none."""
    if not argument:
        conversation.attached_images = []
        conversation.display.note("No image is attached now. To attach one, name its file after /image.")
        return
    paths = typed_paths.parse(argument)
    conversation.attached_images += [attachments.read_image(path) for path in paths]
    for path in paths:
        conversation.display.note(f"{path.name} goes with the next question.")


def _switch_reasoning(conversation: TerminalChat, argument: str) -> None:
    if argument.lower() in ("on", "off"):
        conversation.set_think(argument.lower() == "on")
    elif argument:
        raise UserError("type /think on or /think off, on a line of its own")
    states = {True: "on, if the model can reason", False: "off", None: "left to the model and the server"}
    hint = "" if argument else " /think on and /think off switch it."
    conversation.display.note(f"Reasoning is {states[conversation.think]}.{hint}")


def _switch_model(conversation: TerminalChat, argument: str) -> None:
    if argument:
        conversation.switch_model(_unquote(argument))
        conversation.display.note(f"{conversation.model.name} answers from now on. /retry asks it the last question.")
        return
    names = sorted(card["id"] for card in conversation.client.list_cards())
    rows = [f"{'*' if name == conversation.model.name else ' '} {name}" for name in names]
    hint = "/model NAME switches." if len(names) > 1 else "`dspark serve --all-models` offers more than one model."
    conversation.display.note("\n".join([*rows, hint]))


def _set_system(conversation: TerminalChat, argument: str) -> None:
    if argument:
        conversation.set_system(_unquote(argument) or None)
    system = conversation.history.system
    conversation.display.note(
        f"The system prompt is:\n{system}" if system else "There is no system prompt. /system TEXT sets one."
    )
    if argument and conversation.saved_chat:
        conversation.display.note(
            f"{conversation.saved_chat.name!r} gets this change with the next turn, or with /save."
        )


def _save(conversation: TerminalChat, argument: str) -> None:
    name = _unquote(argument)
    chat = conversation.saved_chat
    if chat and (not name or saved.is_same_name(name, chat.name)):
        chat = saved.update(chat, conversation.as_record())
    else:
        chat = saved.create(conversation.as_record(), name)
    conversation.saved_chat = chat
    conversation.display.note(f"Saved as {chat.name!r} in {chat.path.parent}. Each further turn is saved too.")


def _resume(conversation: TerminalChat, argument: str) -> None:
    if not argument:
        raise UserError("name a conversation after /resume: /list shows the names")
    chat = saved.load(_unquote(argument))
    if conversation.has_unsaved_turns:
        raise UserError("this conversation is not saved: first keep it with /save, or forget it with /new")
    conversation.resume(chat)
    conversation.display.show_last_turn(conversation.history)


def _unquote(argument: str) -> str:
    """Remove quotes that enclose the whole text. The quotes of `"yes" or "no"` stay."""
    return re.sub(r"""^(['"])((?:(?!\1).)*)\1$""", r"\2", argument)


def _begin_anew(conversation: TerminalChat) -> None:
    chat = conversation.saved_chat
    conversation.begin_anew()
    conversation.display.note(
        f"A new conversation begins. {chat.name!r} stays saved." if chat else "The conversation is forgotten."
    )


def _exit(conversation: TerminalChat) -> None:
    raise EOFError


_HANDLERS: dict[str, Callable[[TerminalChat, str], None]] = {
    "file": _attach_files,
    "image": _attach_images,
    "think": _switch_reasoning,
    "model": _switch_model,
    "system": _set_system,
    "save": _save,
    "resume": _resume,
    "compare": TerminalChat.compare,
    **dict.fromkeys(("help", "?"), lambda conversation, _: conversation.display.note(HELP)),
}
_HANDLERS_WITHOUT_TEXT: dict[str, Callable[[TerminalChat], None]] = {
    "retry": TerminalChat.retry,
    "list": lambda conversation: conversation.display.note(saved.describe_all()),
    **dict.fromkeys(("new", "clear", "reset"), _begin_anew),
    **dict.fromkeys(("exit", "quit", "bye"), _exit),
}
