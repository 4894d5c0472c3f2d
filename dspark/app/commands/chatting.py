"""Implements `dspark run`, which finds or starts its server, and `dspark chat`, which is given a server's URL.

Without a running server of its model, `run` starts a *private server*: a child `dspark serve` that ends with it.
Running servers are found in `registry`. A *target* is a model's name as `dspark serve` takes it. The docstrings of the
commands are their `--help` texts.
"""

import os
import shlex
import sys
import time
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple, NoReturn

import typer
from typer import Argument, Option

from dspark.app import console
from dspark.app.chat import attachment_options, attachments, piped_text, question
from dspark.app.installing import offer
from dspark.app.instances import children, loaded_model, registry
from dspark.app.instances.log_view import POLL_S
from dspark.app.options import help_pages
from dspark.errors import UserError
from dspark.process.access.api_keys import key_to_send, read_key_variable_to_send
from dspark.startup.settings.common import DEFAULT_URL, complete_model, validate_device
from dspark_proto.transports import settings_files

if TYPE_CHECKING:
    from dspark.app.chat.saved import SavedChat

ApiKey = Annotated[str | None, Option(envvar="DSPARK_API_KEY", help="The API key to send.")]
ApiKeyFile = Annotated[Path | None, Option(help="A key file; its first key that is not a hash is sent.")]
Temperature = Annotated[
    float | None,
    Option(min=0.0, max=2.0, help="The sampling temperature; 0 is greedy. By default the server chooses."),
]
MaxTokens = Annotated[int | None, Option(min=1, help="The maximum tokens of an answer. By default the server chooses.")]
SystemPrompt = Annotated[str | None, Option(help="The system prompt.")]
Encoding = Annotated[
    str | None,
    Option(help="The encoding of all piped text and text files, such as cp1252 or shift_jis. The default is UTF-8."),
]
Images = Annotated[
    list[Path] | None,
    Option(
        "--image",
        metavar="FILE",
        help="A PNG, JPEG, WebP, GIF, AVIF, BMP or TIFF image to send with the question, or with a chat's first. It "
        "can be repeated, or followed by several files.",
    ),
]
ServerOption = Annotated[
    str | None, Option(help="As for `dspark serve`.", rich_help_panel="Options that always start a private server")
]
Files = Annotated[
    list[Path] | None,
    Option(
        "--file",
        metavar="FILE",
        help="A text file to send with the question, or with a chat's first. It can be repeated, or followed by "
        "several files.",
    ),
]
Think = Annotated[
    bool | None,
    Option("--think/--no-think", help="Turn the model's reasoning on or off. By default the server chooses."),
]
Resume = Annotated[
    str | None, Option(metavar="NAME", help="Go on with a conversation that /save has saved, and save its new turns.")
]


def _list_chats_and_exit(context: typer.Context, is_given: bool) -> None:
    if is_given and not context.resilient_parsing:
        from dspark.app.chat import saved

        console.say(saved.describe_all())
        raise typer.Exit


ListChats = Annotated[
    bool, Option("--list-chats", callback=_list_chats_and_exit, help="List the saved conversations and exit.")
]

_OLLAMA_SPELLINGS = {"--think=true": "--think", "--think=false": "--no-think"}


class _ChatCommand(help_pages.PlainHelpCommand):
    """A command whose --image and --file also take the files that directly follow, to which a shell expands `*.png`."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        words = [_OLLAMA_SPELLINGS.get(word, word) for word in args]
        remaining_args = super().parse_args(ctx, attachment_options.repeat_for_following_paths(words))
        if not ctx.resilient_parsing:
            question_words = ctx.params["words"] or ()
            if self.name == "run":
                _, question_words = question.split_model(ctx.params["model"], question_words)
            attached_paths = [*(ctx.params["images"] or ()), *(ctx.params["files"] or ())]
            attachment_options.check_question(question_words, attached_paths, words)
        return remaining_args


def register(app: typer.Typer) -> None:
    app.command(cls=_ChatCommand)(run)
    app.command(cls=_ChatCommand)(chat)


def run(
    context: typer.Context,
    model: Annotated[
        str | None,
        Argument(
            help="The model, as `dspark serve` takes it. If you leave it out, your latest running server answers, or "
            "else the default model.",
            autocompletion=complete_model,
            show_default=False,
        ),
    ] = None,
    words: Annotated[
        list[str] | None,
        Argument(
            metavar="question",
            help="The question, in quotes. Without a question or piped text, a chat begins.",
            show_default=False,
        ),
    ] = None,
    images: Images = None,
    files: Files = None,
    think: Think = None,
    resume: Resume = None,
    list_chats: ListChats = False,
    system: SystemPrompt = None,
    temperature: Temperature = None,
    max_tokens: MaxTokens = None,
    encoding: Encoding = None,
    verbose: Annotated[
        bool, Option("--verbose", "-v", help="Print the server's log and the answer's statistics to standard error.")
    ] = False,
    api_key: ApiKey = None,
    api_key_file: ApiKeyFile = None,
    max_context: ServerOption = None,
    device: ServerOption = None,
    quantization: ServerOption = None,
    drafter: ServerOption = None,
    threads: ServerOption = None,
) -> None:
    """Ask a model one question, or chat with it, in one terminal.

    It uses your running `dspark serve` of that model, or starts a private server and ends it afterwards. Piped text is
    put before the question, as in `cat notes.txt | dspark run "Summarise this."`. Only the answer goes to standard
    output. A base model, which has no chat template, continues the text.

    The exit status is 1 if the server refuses or fails, 2 if the command or its input is wrong, 3 if the server's limit
    cuts the answer off or leaves no room for a resumed conversation, and 130 after Ctrl-C.
    """
    model, question_words = question.split_model(model, words or ())
    resumed = _load_saved_chat(resume)
    is_model_explicit = model is not None
    # A file may be /dev/stdin, so files are read before the question consumes standard input.
    attached_images = [attachments.read_image(path) for path in images or ()]
    attached_files = attachments.read_text_files(files or (), encoding)
    if api_key_file and settings_files.is_transient(api_key_file):
        key_to_send(api_key_file)  # reads a piped key now; `settings_files` keeps the content for later
    is_interactive = not question_words and sys.stdin.isatty()
    if not is_interactive:
        question.refuse_unsent_files(question_words, attached_images, resumed)
    prompt = None if is_interactive else question.compose(question_words, encoding)
    shows_progress = verbose or sys.stderr.isatty()
    server_options = {
        "--max-context": max_context,
        "--device": device and validate_device(device),
        "--quantization": quantization,
        "--drafter": drafter,
        "--threads": threads,
    }
    server_arguments = [f"{flag}={value}" for flag, value in server_options.items() if value is not None]

    if resumed and not is_model_explicit:
        model, running_model = _find_saved_model(resumed, api_key, api_key_file, may_use_running=not server_arguments)
    else:
        running_model = None if server_arguments else _choose_running_model(model, api_key, api_key_file)
    if running_model:
        if shows_progress and not is_interactive:
            console.note(f"asking {running_model.describe()}")
        access = running_model.access
    else:
        if not (device or quantization):  # the child has no terminal at which to ask
            server_arguments += offer.offer_for_model(model)
        if model:
            server_arguments.append(f"--target={model}")
        if not is_interactive:
            server_arguments.append("--single-answer")
        server = children.private_server(
            server_arguments, shows_progress=shows_progress, verbose=verbose, meanwhile=_import_chat
        )
        try:
            access = context.with_resource(server)
        except SystemExit:
            _explain_choice_of_model(model, None if is_model_explicit else resumed)
            raise

    from dspark.app.chat import conversation, session

    options = conversation.ChatOptions(
        access.url,
        temperature,
        max_tokens,
        system,
        prompt,
        access.api_key,
        encoding=encoding,
        shows_statistics=shows_progress,
        shows_prefill=running_model is not None or not verbose,
        model=running_model.name if running_model else None,
        target=model,
        images=attached_images,
        files=attached_files,
        think=think,
        resumed=resumed,
        is_model_explicit=is_model_explicit,
        has_server_ended=access.has_ended,
    )
    _exit_after_chat(context, session.run(options))


def _exit_after_chat(context: typer.Context, status: int) -> NoReturn:
    """Exit with the chat's status. Unless Ctrl-C has ended it, a private server may first store its weights."""
    from dspark.app.chat.session import EXIT_INTERRUPTED

    if status != EXIT_INTERRUPTED:
        context.close()  # before the exception below, which would hurry the server
    raise typer.Exit(status)


def _import_chat() -> None:
    """Import what the chat needs before its first question, so that this overlaps with the server's start."""
    import_module("dspark.app.chat.session")
    import_module("dspark.hub.model_names")
    import_module("dspark.process.http_client").load_opener()


def _explain_choice_of_model(model: str | None, resumed: SavedChat | None) -> None:
    """Say where a model that has failed to start came from, if the user may not have meant to name it."""
    if resumed:
        console.note(f"that is the model of {resumed.name!r}. {_describe_other_model(resumed)}")
    elif model and model.isalpha():
        console.note(f'{model!r} was taken as the model. A question is a sentence in quotes: "{model} ..."')


def _load_saved_chat(name: str | None) -> SavedChat | None:
    if name is None:
        return None
    from dspark.app.chat import saved

    return saved.load(name)


class _RunningModel(NamedTuple):
    """A model that a running server offers. `name` is None for a server of one model that was found by its target."""

    instance: registry.ServerInstance
    access: children.ServerAccess
    name: str | None = None

    def describe(self) -> str:
        return f"{self.name} at {self.access.url}" if self.name else self.instance.describe()


def _find_saved_model(
    chat: SavedChat, api_key: str | None, api_key_file: Path | None, *, may_use_running: bool
) -> tuple[str | None, _RunningModel | None]:
    """Return the target of a conversation's model, and any running server that has it. Raises UserError.

    Without a running server, a target of None stands for the default model.
    """
    from dspark.app.chat import models
    from dspark.app.chat.client import ChatClient, ChatError
    from dspark.hub import model_names

    model = models.read_saved(chat.record)
    if model.target and model_names.resolve(model.target).name != model_names.resolve_stored(model.target).name:
        raise UserError(
            f"{chat.name!r} was held with the downloaded {model.target}, which is also a path in this folder: "
            "run the command in another folder"
        )
    if model.target and not may_use_running:
        return model.target, None
    if model.target and (server := _find_server(model.target)):
        return model.target, _RunningModel(server, _read_access(server, api_key, api_key_file))
    for instance in reversed(registry.running()):
        is_candidate = instance.record.has_several_models or model.target is None
        if is_candidate and _wait_until_ready(instance):
            access = _read_access(instance, api_key, api_key_file)
            client = ChatClient(access.url, access.api_key)
            with suppress(ChatError):  # it has just stopped, or refuses the key
                if card := models.find_card(client, model):
                    running_model = _RunningModel(instance, access, card["id"])
                    if may_use_running:
                        return model.target, running_model
                    return _choose_private_target(chat, running_model, models.identify(client, card).target), None
    return model.target or _find_target_of_served_name(chat), None


def _choose_private_target(chat: SavedChat, running_model: _RunningModel, target: str | None) -> str | None:
    """Return the target with which a private server loads `running_model`. Raises UserError without a `target`."""
    from dspark.app.serving import default_pair

    if target is None:
        raise UserError(
            f"{chat.name!r} was held with {running_model.describe()}. Your options need a private server, but only "
            "that server knows the model's files. Leave them out, or restart it with them. "
            f"{_describe_other_model(chat)}"
        )
    return None if chat.record.model == default_pair.TARGET else target  # naming it would lose its settings


def _find_target_of_served_name(chat: SavedChat) -> str | None:
    """Return the target of a conversation that has only a server's name for its model. Raises UserError."""
    from dspark.app.chat import models
    from dspark.app.serving import default_pair
    from dspark.hub import model_names

    name = chat.record.model
    if name == default_pair.TARGET:
        return None  # naming it would lose the default model's settings
    if name == default_pair.EMBEDDED_NAME:
        return "embedded"
    # The name may be that of another machine's model, which nobody has asked to download.
    is_downloaded = models.is_resolved(name) and model_names.resolve(name).find_path()
    if is_downloaded and models.ChatModel(name, name).is_same(models.read_saved(chat.record)):
        return name
    raise UserError(
        f"{chat.name!r} was held with {name}, whose files are neither downloaded here nor on a running server that "
        f"can be asked. Start its server, or ask that with `dspark chat --url`. {_describe_other_model(chat)}"
    )


def _describe_other_model(chat: SavedChat) -> str:
    return f"To name its model or another one, type: dspark run MODEL --resume {shlex.quote(chat.name)}"


def _choose_running_model(model: str | None, api_key: str | None, api_key_file: Path | None) -> _RunningModel | None:
    """Find `model` on a running server. A single-model server is preferred, because it has nothing to load."""
    if single_model_server := _find_server(model):
        return _RunningModel(single_model_server, _read_access(single_model_server, api_key, api_key_file))
    for instance in reversed(registry.running()):
        if instance.record.has_several_models and _wait_until_ready(instance):
            from dspark.app.instances import served_models  # its HTTP client would slow down every start

            access = _read_access(instance, api_key, api_key_file)
            if name := served_models.find_name(access, model):
                return _RunningModel(instance, access, name)
            if served_models.refuses_key(access):  # without this server, the name may mean another model, or none
                console.note(
                    f"warning: the server at {access.url} is not asked, because it needs one of its API keys: "
                    "give that with --api-key-file, --api-key or DSPARK_API_KEY"
                )
    return None


def _read_access(
    instance: registry.ServerInstance, api_key: str | None, api_key_file: Path | None
) -> children.ServerAccess:
    """Return a server's URL with the user's key, or else with a key from the server's key file or variable."""
    if not api_key and instance.record.has_key_from_variable:
        api_key = read_key_variable_to_send()
    if not (api_key or api_key_file) and instance.record.api_key_file:
        api_key_file = Path(instance.record.api_key_file)
    return children.ServerAccess(instance.record.url, key_to_send(api_key_file) if api_key_file else api_key)


def _find_server(model: str | None) -> registry.ServerInstance | None:
    """Return the latest running server of `model` alone, or of any single language model for None.

    A server that has loaded older files than `model` now names is skipped.
    """
    for instance in reversed(registry.running()):
        if instance.record.has_several_models:
            continue
        if (model and not instance.serves(model)) or not _wait_until_ready(instance):
            continue
        if not model and instance.serves_embeddings():
            continue
        if not loaded_model.is_outdated(instance):
            return instance
        effect = "so it is not asked" if model else "and answers with those"
        console.note(
            f"warning: {instance.describe()} has loaded older files of its model, {effect}. "
            f"To update it, run `dspark stop {instance.record.port}`, and start it again."
        )
        if not model:
            return instance
    return None


def _wait_until_ready(instance: registry.ServerInstance) -> bool:
    """Wait for a server that is still starting. Return False if it ends instead."""
    if not instance.is_ready():
        console.note(f"waiting for {instance.describe()}, which is starting")
    while instance.is_running():
        if instance.is_ready():
            return True
        time.sleep(POLL_S)
    return False


def chat(
    words: Annotated[
        list[str] | None,
        Argument(
            metavar="question",
            help="Ask this one question, after any piped text, and exit as `dspark run` does.",
            show_default=False,
        ),
    ] = None,
    images: Images = None,
    files: Files = None,
    think: Think = None,
    resume: Resume = None,
    list_chats: ListChats = False,
    url: Annotated[str, Option(help="The URL of a running server, with or without /v1.")] = DEFAULT_URL,
    model: Annotated[
        str | None, Option(help="The model to ask on a server of several. By default it is the most recently used.")
    ] = None,
    api_key: ApiKey = None,
    api_key_file: ApiKeyFile = None,
    temperature: Temperature = None,
    max_tokens: MaxTokens = None,
    system: SystemPrompt = None,
    encoding: Encoding = None,
    prompt: Annotated[str | None, Option(help="Ask this one question and exit. Piped text is refused.")] = None,
    compare: Annotated[
        bool, Option("--compare", help="With a question: answer without and with drafts, and compare the times.")
    ] = False,
) -> None:
    """Chat with a running server; accepted draft tokens are shown in green.

    Without a question, each line of piped text is one turn of the chat.
    """
    from dspark.app.chat import conversation, session
    from dspark.app.launcher import local_keys

    resumed = _load_saved_chat(resume)
    if words and prompt is not None:
        raise typer.BadParameter("put the whole question in quotes, and give it only once", param_hint="--prompt")
    # A file may be /dev/stdin, so files are read before the question consumes standard input.
    attached_images = [attachments.read_image(path) for path in images or ()]
    attached_files = attachments.read_text_files(files or (), encoding)
    key = key_to_send(api_key_file) if api_key_file else api_key
    access = children.ServerAccess(url, key) if key else local_keys.find_access(url)
    if words or prompt is not None:
        question.refuse_unsent_files(words or [prompt or ""], attached_images, resumed)
    if words:
        prompt = question.compose(words, encoding)
    elif prompt is not None and piped_text.may_have_text():
        # Reading it would swallow the input of `while read line; do dspark chat --prompt ...`.
        raise UserError(
            '--prompt does not send piped text. To send it, leave the option out: dspark chat "QUESTION". '
            f"To ask without it, add `< {os.devnull}`."
        )
    if compare and prompt is None:
        raise typer.BadParameter("give a question too, or type /compare in the chat", param_hint="--compare")
    options = conversation.ChatOptions(
        access.url,
        temperature,
        max_tokens,
        system,
        prompt,
        access.api_key,
        compare,
        encoding=encoding,
        model=model,
        is_model_explicit=model is not None,
        images=attached_images,
        files=attached_files,
        think=think,
        resumed=resumed,
    )
    raise typer.Exit(session.run(options))
