"""Tells a chat's commands, such as `/save`, from its questions, and runs them."""

from __future__ import annotations

import re
from collections.abc import Callable

from dspark.app.chat import attachments, saved, typed_paths
from dspark.app.chat.conversation import Conversation
from dspark.app.chat.history import History
from dspark.errors import UserError

HELP = """\
/file [FILE]     attach a text file to the next question, or remove such files
/image [FILE]    attach an image to the next question, or remove the images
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
_COMPARED_BLOCK = re.compile(r"/(compare)\s+(.*)", re.IGNORECASE | re.DOTALL)


def handle_input(conversation: Conversation, line: str) -> None:
    """Run the command or ask the question that the user has typed.

    Raises EOFError to end the chat, ChatError, or UserError.
    """
    # Several lines may be code, whose first indentation or `//` must stay.
    is_block = "\n" in line.strip()
    line = line.rstrip().lstrip("\n") if is_block else line.strip()
    if command := (_COMPARED_BLOCK if is_block else _COMMAND).fullmatch(line):
        name = command[1].lower()
        if name in _HANDLERS:
            _HANDLERS[name](conversation, command[2] or "")
        else:
            conversation.note(f"There is no command /{name}.\n{HELP}")
    elif line:
        conversation.ask(line[1:] if line.startswith("//") and not is_block else line)


def _attach_files(conversation: Conversation, typed: str) -> None:
    """Attach either all of the named text files or none."""
    if not typed:
        conversation.attached_files = []
        conversation.note("No text file is attached now. To attach one, name it after /file.")
        return
    files = [attachments.read_text_file(path, conversation.options.encoding) for path in typed_paths.parse(typed)]
    conversation.attached_files += files
    for file in files:
        conversation.note(f"{file.name} goes with the next question.")


def _attach_images(conversation: Conversation, typed: str) -> None:
    """Attach either all of the named images or none."""
    if not typed:
        conversation.attached_images = []
        conversation.note("No image is attached now. To attach one, name its file after /image.")
        return
    paths = typed_paths.parse(typed)
    conversation.attached_images += [attachments.read_image(path) for path in paths]
    for path in paths:
        conversation.note(f"{path.name} goes with the next question.")


def _switch_reasoning(conversation: Conversation, typed: str) -> None:
    if typed.lower() in ("on", "off"):
        conversation.think = typed.lower() == "on"
    elif typed:
        raise UserError("type /think on or /think off, on a line of its own")
    states = {True: "on, if the model can reason", False: "off", None: "left to the model and the server"}
    hint = "" if typed else " /think on and /think off switch it."
    conversation.note(f"Reasoning is {states[conversation.think]}.{hint}")


def _save(conversation: Conversation, typed: str) -> None:
    name = _unquote(typed)
    chat = conversation.saved_chat
    if chat and name in ("", chat.name):
        chat = saved.update(chat, conversation.as_record())
    else:
        chat = saved.create(conversation.as_record(), name)
    conversation.saved_chat = chat
    conversation.note(f"Saved as {chat.name!r} in {chat.path.parent}. Each further turn is saved too.")


def _resume(conversation: Conversation, typed: str) -> None:
    if not typed:
        raise UserError("name a conversation after /resume: /list shows the names")
    chat = saved.load(_unquote(typed))
    if conversation.has_unsaved_turns:
        raise UserError("this conversation is not saved: first keep it with /save, or forget it with /new")
    conversation.resume(chat)
    conversation.show_last_turn()


def _unquote(name: str) -> str:
    return re.sub(r"""^(['"])(.*)\1$""", r"\2", name)


def _begin_anew(conversation: Conversation, _: str) -> None:
    chat = conversation.saved_chat
    conversation.saved_chat = None
    conversation.history = History(conversation.options.system)
    conversation.attached_images = []
    conversation.attached_files = []
    conversation.note(
        f"A new conversation begins. {chat.name!r} stays saved." if chat else "The conversation is forgotten."
    )


def _exit(conversation: Conversation, _: str) -> None:
    raise EOFError


_HANDLERS: dict[str, Callable[[Conversation, str], None]] = {
    "file": _attach_files,
    "image": _attach_images,
    "think": _switch_reasoning,
    "save": _save,
    "list": lambda conversation, _: conversation.note(saved.describe_all()),
    "resume": _resume,
    "compare": Conversation.compare,
    **dict.fromkeys(("new", "clear", "reset"), _begin_anew),
    **dict.fromkeys(("help", "?"), lambda conversation, _: conversation.note(HELP)),
    **dict.fromkeys(("exit", "quit", "bye"), _exit),
}
