"""Serves a chat model, an embedder and a reranker at one URL: `python -m tests.dspark.app.router.several_models`.

It launches real processes in a private network namespace, with models that are on this machine already. The chat model
has two replicas and a pool. While clients use all three, the groups of `--upgrade` are upgraded in turn. It fails if a
request fails, or gets another answer than before.
"""

import argparse
import os
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path

import httpx
import yaml

from tests.dspark.app.launcher.conftest import PATIENCE_S, PATIENT, SECRET, User
from tests.dspark.app.router.routers import private_network
from tests.dspark.app.router.scenario import URL, report, user_message
from tests.dspark.app.router.traffic import repeating
from tests.support.processes import wait_until

DOCUMENTS = ["Bees make honey.", "Owls hunt at night.", "Salt melts ice."]
MIN_REQUESTS = 20


def write_file(user, options, upgraded_groups):
    groups = {
        "chat": {"replicas": 2, "max_context": 1024},
        "embed": {"target": options.embedder},
        "rerank": {"target": options.reranker},
    }
    for name in upgraded_groups:
        groups[name]["env"] = {"UPGRADED": "1"}
    fields = {
        "target": options.target,
        "threads": 1,
        "deadlines": PATIENT,
        "secrets": {"api_key_file": str(user.secret)},
        "router": {"port": 8000},
        "groups": groups,
        "workers": {"pool": {"replicas": 1}},
    }
    file = user.home / "test.yaml"
    file.write_text(yaml.safe_dump(fields))
    return file


def ask(client, path, **fields):
    """Return the path, and the part of the answer that must always be the same or else the error."""
    try:
        answer = client.post(URL + path, json=fields).raise_for_status().json()
    except httpx.HTTPError as error:
        return path, repr(error)
    return path, answer["choices"][0]["message"] if "choices" in answer else answer.get("data") or answer["results"]


def make_senders(client, options):
    chat = {"messages": [user_message("Write about bees.")], "max_tokens": 24, "temperature": 0}
    return [
        partial(ask, client, "/v1/chat/completions", model=options.target, **chat),
        partial(ask, client, "/v1/embeddings", model=options.embedder, input=DOCUMENTS),
        partial(ask, client, "/v1/rerank", model=options.reranker, query="Who hunts?", documents=DOCUMENTS),
    ]


def list_pids(user):
    return {role: state["pid"] for one in user.record()["replicas"].values() for role, state in one["roles"].items()}


def run(user, client, options):
    report("/v1/models", ", ".join(card["id"] for card in client.get(f"{URL}/v1/models").json()["data"]))
    senders = make_senders(client, options)
    references = dict(send() for send in senders)
    assert not any(isinstance(answer, str) for answer in references.values()), references
    upgraded_groups = []
    for group in options.upgrade:
        upgraded_groups.append(group)
        pids = list_pids(user)
        with repeating([*senders, senders[0]]) as outcomes:
            command = [sys.executable, "-m", "dspark.cli", "apply", write_file(user, options, upgraded_groups)]
            subprocess.run(command, stdout=sys.stderr, check=True)
            wanted_count = len(outcomes) + MIN_REQUESTS
            assert wait_until(lambda: len(outcomes) >= wanted_count, PATIENCE_S)  # noqa: B023
        replaced_roles = [role for role, pid in list_pids(user).items() if pids[role] != pid]
        report(f"processes that the upgrade of {group} has replaced", ", ".join(replaced_roles))
        for path, reference in references.items():
            answers = [answer for asked_path, answer in outcomes if asked_path == path]
            wrong_answers = [answer for answer in answers if answer != reference]
            report(f"failed or altered answers of {path} meanwhile", f"{len(wrong_answers)} of {len(answers)}")
            assert answers
            assert wrong_answers == []
        assert {role.partition("-")[0] for role in replaced_roles} == {group}
    for words in ([], [URL, "--api-key", SECRET]):
        subprocess.run([sys.executable, "-m", "dspark.cli", "status", *words], stdout=sys.stderr, check=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--target", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--embedder", default="sentence-transformers/all-MiniLM-L6-v2")
    parser.add_argument("--reranker", default="cross-encoder/ms-marco-MiniLM-L6-v2")
    parser.add_argument("--upgrade", nargs="+", choices=("chat", "embed", "rerank"), default=["embed"])
    options = parser.parse_args()
    with (
        private_network(),
        tempfile.TemporaryDirectory() as home,
        httpx.Client(headers={"Authorization": f"Bearer {SECRET}"}, timeout=600, trust_env=False) as client,
    ):
        os.environ.update(XDG_STATE_HOME=home, HF_HUB_OFFLINE="1")
        user = User(Path(home), pair=None)
        launcher = user.start(write_file(user, options, upgraded_groups=[]))
        try:
            user.await_ready(launcher)
            run(user, client, options)
        finally:
            if launcher.poll() is None:
                launcher.terminate()
            launcher.wait()


if __name__ == "__main__":
    main()
