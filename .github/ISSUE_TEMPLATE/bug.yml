name: Bug report
description: An error, an incorrect result, a crash, or poor performance
body:
  - type: markdown
    attributes:
      value: For a security problem, please use *Report a vulnerability* instead (SECURITY.md).
  - type: textarea
    id: what
    attributes:
      label: What happens, and what did you expect?
      description: If etcd behaves differently, say how.
    validations:
      required: true
  - type: textarea
    id: verdict
    attributes:
      label: What does `coredctl report` print?
      description: It also writes an archive. Attach it, if you can. It contains names, addresses and recent log lines, but no keys, values or passwords.
      render: text
    validations:
      required: true
  - type: textarea
    id: steps
    attributes:
      label: How can we reproduce it?
      description: The commands or the code, from an empty data directory if possible.
