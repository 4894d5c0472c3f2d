"""What a command line offers: one option or argument a line."""

import typer


def walk(command, path=()):
    yield path, command
    for name, child in getattr(command, "commands", {}).items():
        yield from walk(child, (*path, name))


def offered(app):
    for path, command in walk(typer.main.get_command(app)):
        words = " ".join(("dspark", *path))
        yield words
        for option in command.params:
            value = "" if getattr(option, "is_flag", False) else " VALUE..." if option.multiple else " VALUE"
            for flag in (*option.opts, *option.secondary_opts):
                yield f"{words} {flag}{value}{' required' if option.required else ''}"
