name: Feature request
description: A missing feature, missing documentation, or a difference from etcd that blocks you
body:
  - type: textarea
    id: aim
    attributes:
      label: What do you want to do?
      description: Describe the goal, not only the feature. What do you do today instead?
    validations:
      required: true
  - type: textarea
    id: verdict
    attributes:
      label: If it is about a running cluster, what does `coredctl report` print?
      render: text
