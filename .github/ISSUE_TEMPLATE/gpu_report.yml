name: GPU report
description: Tell us whether dspark works on your GPU or Mac. A report that has passed helps as much as one that has failed.
title: "GPU report: "
body:
  - type: textarea
    id: report
    attributes:
      label: Result of `dspark bench report --device auto`
      description: >-
        Run the command while the GPU is idle, and paste the file `dspark-report.md` that it writes. It ends within
        ten minutes, and the file is useful even if you stop it earlier. The file lists your GPUs and drivers.
        User names, host names, paths and keys have been removed from it, which the terminal's output does not promise.
    validations:
      required: true
  - type: textarea
    id: remarks
    attributes:
      label: Anything else?
      description: For example, the model that you want to serve, or whether dspark runs in a container or under WSL.
