name: Difference from MySQL
description: A statement or client that behaves differently than on MySQL.
labels: [compatibility]
body:
  - type: markdown
    attributes:
      value: docs/reference/compatibility.md lists the known differences.
  - type: input
    id: versions
    attributes:
      label: Versions of Rutile, MySQL and the client
    validations:
      required: true
  - type: textarea
    id: statements
    attributes:
      label: Statements
      description: A script that starts in an empty database, with any settings such as `sql_mode`.
      render: sql
    validations:
      required: true
  - type: textarea
    id: results
    attributes:
      label: Results of MySQL and of Rutile
      render: text
    validations:
      required: true
