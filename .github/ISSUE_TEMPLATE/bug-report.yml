name: Bug report
description: Report a problem with prismesh. Report vulnerabilities in private, as the security policy describes.
body:
  - type: textarea
    id: problem
    attributes:
      label: What happened?
      description: Say what you did, what you expected, and what you saw instead.
    validations:
      required: true
  - type: textarea
    id: environment
    attributes:
      label: Environment
      description: Give the versions of prismesh (package or chart), Kubernetes and Linux. Name your installer, CNI and load balancer.
    validations:
      required: true
  - type: textarea
    id: diagnostics
    attributes:
      label: Diagnostics
      description: >-
        Run `prismesh bundle` as root on an affected node, and attach the file. It contains names and addresses
        of your nodes, but no keys. With the chart, attach the logs of the pod's containers instead.
