name: Bug
description: A crash, a hang, lost data or another fault.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: Do not report a vulnerability here. Follow SECURITY.md instead.
  - type: input
    id: version
    attributes:
      label: Version
      description: The output of `rutile --version`, and the commit if you have built it yourself.
    validations:
      required: true
  - type: dropdown
    id: deployment
    attributes:
      label: Deployment
      options:
        - Playground
        - Nodes (rutile start)
        - Separate roles (rutile pd, kv and sql)
        - SQL servers on TiKV
    validations:
      required: true
  - type: textarea
    id: steps
    attributes:
      label: Steps to reproduce
      description: For a failed test, include its command and its seed.
    validations:
      required: true
  - type: textarea
    id: outcome
    attributes:
      label: Expected and actual behaviour
    validations:
      required: true
  - type: textarea
    id: logs
    attributes:
      label: Logs and the output of `rutile doctor`
      description: Remove passwords and private data.
      render: text
