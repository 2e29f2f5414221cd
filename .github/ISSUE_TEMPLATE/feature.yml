name: Feature request
description: Something that Rutile cannot do yet.
labels: [enhancement]
body:
  - type: textarea
    id: problem
    attributes:
      label: Problem
      description: What do you want to do, and what prevents it?
    validations:
      required: true
  - type: textarea
    id: proposal
    attributes:
      label: Proposal
      description: If MySQL, TiDB or another database has the feature, link to its documentation.
