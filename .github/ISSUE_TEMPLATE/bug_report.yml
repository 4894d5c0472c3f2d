name: Bug report
description: dspark fails to install or start, crashes, or gives a wrong answer.
body:
  - type: markdown
    attributes:
      value: >-
        If this is a vulnerability, follow SECURITY.md instead.
        Remove API keys, pairing codes and private prompts or paths from what you paste.
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
    validations:
      required: true
  - type: textarea
    id: steps
    attributes:
      label: Steps to reproduce
      description: >-
        Give the full command, the model and the request. If an answer is wrong, say whether it is also wrong with
        `"dspark_speculate": false` in the request, which turns speculative decoding off.
    validations:
      required: true
  - type: textarea
    id: doctor
    attributes:
      label: Output of `dspark doctor`
      description: >-
        Run it on each machine that takes part. If the problem concerns one model, add the output of
        `dspark doctor MODEL`. If dspark does not install, give your operating system and Python version instead.
      render: text
    validations:
      required: true
  - type: textarea
    id: log
    attributes:
      label: Log
      description: Paste the server's output from its start, if possible with `--log-level debug`.
      render: text
