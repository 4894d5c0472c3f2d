"""Whether an installed `dspark` answers with drafts, on vector kernels and without torch. It needs only Python.

python tests/support/first_answer.py PATH_OF_DSPARK [TARGET]
"""

import json
import subprocess
import sys
import urllib.request

QUESTION = "What is the capital of France? Answer in one sentence."


def ask(url, body=None):
    request = urllib.request.Request(url, body and json.dumps(body).encode(), {"Content-Type": "application/json"})
    with urllib.request.urlopen(request, timeout=300) as response:
        return json.load(response)


def main(dspark, *target):
    command = [dspark, "serve", *target, "--port", "0", "--fixed-depth", "--draft-deadline-ms", "60000"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
        try:
            url = next(line for line in server.stdout if line.startswith("ready: ")).split()[1]
            body = {"model": ask(f"{url}/v1/models")["data"][0]["id"], "temperature": 0, "max_tokens": 100}
            answer = ask(f"{url}/v1/chat/completions", body | {"messages": [{"role": "user", "content": QUESTION}]})
            engine = ask(f"{url}/version")["engine"]
        finally:
            server.terminate()
            server.communicate()
    text, accepted = answer["choices"][0]["message"]["content"], answer["speculation"]["accepted"]
    print(f"{text!r} with {accepted} accepted drafts; kernels {engine['kernels']}, torch {engine['torch']}")
    assert "Paris" in text
    assert accepted > 0
    assert (engine["engine"], engine["torch"]) == ("packed", None)
    assert engine["kernels"] != "plain"


if __name__ == "__main__":
    main(*sys.argv[1:])
