name: Performance report
description: Share how fast dspark is on your hardware, or report that it is slower than it should be.
body:
  - type: textarea
    id: report
    attributes:
      label: Result of `dspark bench report`
      description: >-
        Run the command on an idle machine, and paste the file `dspark-report.md` that it writes. It measures for about
        five minutes. The file describes your hardware, and holds none of your prompts, paths or host names.
        Add `--target MODEL` to check that your model runs correctly too.
    validations:
      required: true
  - type: textarea
    id: doctor
    attributes:
      label: Output of `dspark doctor`
      description: Remove any path that you want to keep private.
      render: text
    validations:
      required: true
  - type: textarea
    id: comparison
    attributes:
      label: What did you expect?
      description: If another server or an earlier version is faster, give the model, both commands and both speeds.
