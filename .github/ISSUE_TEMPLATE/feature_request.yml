name: Feature request
description: Ask for a model, a drafter, a platform or an API feature.
body:
  - type: textarea
    id: goal
    attributes:
      label: What do you want to do, and what is missing?
      description: Link to the model, the paper or another server's implementation, if there is one.
    validations:
      required: true
  - type: textarea
    id: doctor
    attributes:
      label: Output of `dspark doctor`
      description: This helps if you ask for a platform. If you ask for a model, run `dspark doctor MODEL`.
      render: text
