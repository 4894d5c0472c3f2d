"""A piped settings file is read once, and child processes get what their parent has read."""

import inspect
import os
import subprocess
import sys
from pathlib import Path

import pytest
import typer.main

from dspark.app import cli
from dspark.app.options import file_options
from dspark.app.serving import link_keys
from dspark.errors import UserError
from dspark.process.access import api_keys
from dspark.process.children import handover
from dspark.startup.settings import LinkOptions
from dspark_proto.transports import TransportError, curve, security, settings_files
from dspark_spark.drafting import workers_file

PRINT_FILES = """
import pathlib, sys
from dspark.process.children import handover
from dspark_proto.transports import settings_files
handover.receive()
for name in sys.argv[1:]:
    print(settings_files.read(pathlib.Path(name)).content.decode())
print(sys.stdin.read())
"""
LONGER_THAN_A_PIPE = "x" * 300_000


@pytest.fixture(autouse=True)
def nothing_read(monkeypatch):
    monkeypatch.setattr(settings_files, "_files", {})
    monkeypatch.setattr(file_options, "_pipes_of_keywords", {})


@pytest.fixture
def piped():
    """Return a function that acts like the shell's `<(printf TEXT)`."""
    descriptors = []

    def substitute(text):
        read_end, write_end = os.pipe()
        descriptors.append(read_end)
        with open(write_end, "w") as pipe:
            pipe.write(text)
        return Path(f"/dev/fd/{read_end}")

    yield substitute
    for descriptor in descriptors:
        os.close(descriptor)


def print_in_child(files, *paths):
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    child = handover.start_child([sys.executable, "-c", PRINT_FILES, *map(str, paths)], files, text=True, **pipes)
    return child.process.communicate("later-input")


@pytest.mark.parametrize(
    "read",
    [api_keys.read_api_keys, security.read_secret, curve.read_secret_key, curve.read_public_keys, workers_file.read],
)
def test_every_read_of_a_pipe_gives_what_a_file_would(read, piped, tmp_path):
    file = tmp_path / "key"
    file.touch(0o600)
    file.write_text("a1b2c" * 8 + "\n")  # a random CURVE key may end in a colon, and then looks like an API key's label
    pipe = piped(file.read_text())
    assert [read(pipe), read(pipe)] == [read(file)] * 2


def test_an_empty_pipe_of_keys_and_a_piped_certificate_are_refused(piped, tmp_path):
    with pytest.raises(UserError, match="it has no key"):
        api_keys.read_api_keys(piped(""))
    with pytest.raises(UserError, match=r"--tls-ca /dev/fd/.* cannot be piped"):
        link_keys.link_security(LinkOptions(tls_ca=piped("ca"), tls_certificate=tmp_path, tls_key=tmp_path))


def test_the_tls_file_at_fault_is_named_by_its_option(piped, tmp_path):
    file = tmp_path / "both.pem"
    file.touch(0o600)
    with pytest.raises(UserError, match=r"--tls-key /dev/fd/.* cannot be piped"):
        link_keys.link_security(LinkOptions(tls_ca=file, tls_certificate=file, tls_key=piped("key")))
    with pytest.raises(UserError, match=r"--tls-ca .*both.pem: no CA certificate"):
        link_keys.link_security(LinkOptions(tls_ca=file, tls_certificate=file, tls_key=file))


def test_a_redirected_file_is_still_watched_and_checked_for_its_mode(tmp_path):
    file = tmp_path / "keys"
    file.write_text("the-first")
    file.chmod(0o640)
    with file.open() as opened:
        link = tmp_path / "link"
        link.symlink_to(f"/dev/fd/{opened.fileno()}")
        keys = api_keys.KeyFile(link)
        file.write_text("the-second")
        assert keys.digests() == api_keys.key_digests(["the-second"])
        assert settings_files.snapshot()[str(link)].content == b"the-second"
        with pytest.raises(TransportError, match="others may read it"):
            security.read_private(link)


def test_a_child_gets_the_settings_of_its_parent_but_the_current_keys(piped, tmp_path):
    template = tmp_path / "template"
    template.write_text(LONGER_THAN_A_PIPE)
    keys = tmp_path / "keys"
    keys.write_text("revoked")
    options = {"chat_template_file": template, "api_key_file": keys, "secret_file": piped("secret")}
    files = file_options.collect_for_command(options)
    template.unlink()
    keys.write_text("current")
    output, _ = print_in_child(files, *options.values())
    assert output.split() == [LONGER_THAN_A_PIPE, "current", "secret", "later-input"]


def test_a_child_never_takes_its_own_input_for_a_settings_file():
    _, errors = print_in_child({}, "/dev/stdin")
    assert "this pipe belongs to the process that started this one" in errors


def test_a_child_does_not_start_with_half_of_its_settings(piped, monkeypatch):
    monkeypatch.setenv(handover.VARIABLE, piped(handover._encode({}).decode()[:-1]).name)
    with pytest.raises(UserError, match="before it sent its settings"):
        handover.receive()


def test_a_process_that_replaces_itself_keeps_both_read_and_unread_pipes(piped):
    unread = piped("unread")
    second_program = [sys.executable, "-c", PRINT_FILES, "/dev/stdin", str(unread)]
    program = f"{PRINT_FILES}\nimport os; handover.replace_process({second_program!r}, os.environ)"
    command = [sys.executable, "-u", "-c", program, "/dev/stdin"]
    output = subprocess.check_output(command, input=LONGER_THAN_A_PIPE, text=True, pass_fds=[int(unread.name)])
    assert output.split() == [LONGER_THAN_A_PIPE, LONGER_THAN_A_PIPE, "unread"]


def test_each_llm_gets_the_pipes_of_its_keywords_and_of_its_config(piped):
    template = piped("template")
    keywords = {"config": piped(f"chat-template-file: {template}"), "speculative_config": "{" + " " * 9000 + "}"}
    first = file_options.collect_for_keywords(keywords)
    assert first[str(template)].content == b"template"
    assert file_options.collect_for_keywords(keywords) == first
    os.dup2(int(piped("another").name), int(template.name))
    assert file_options.collect_for_keywords(keywords)[str(template)].content == b"another"


def test_every_file_option_of_serve_is_handed_over_or_known_to_need_a_path():
    serve = typer.main.get_command(cli.app).get_command(None, "serve")
    options = serve.params
    declared = inspect.signature(serve.callback).parameters
    path_flags = {option.opts[0] for option in options if "Path" in str(declared[option.name].annotation)}
    json_flags = {option.opts[0] for option in options if getattr(option.callback, "__name__", "") == "json_text"}
    folders = {"--prefix-cache-dir", "--answers-folder", "--background-folder", "--models-dir", "--weights-dir"}
    opened_by_libraries = {"--mmproj", "--tls-ca", "--tls-certificate", "--tls-key"}
    handed_over = {*file_options.FIXED_FILE_OPTIONS, *file_options.WATCHED_FILE_OPTIONS}
    assert path_flags - folders - opened_by_libraries == handed_over
    assert json_flags == set(file_options.JSON_OPTIONS)
