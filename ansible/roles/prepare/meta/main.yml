---
galaxy_info:
  role_name: prepare
  author: The pgleap developers
  description: Prepares the upgrade of a Patroni cluster
  license: Apache-2.0
  min_ansible_version: "2.15"
  platforms:
    - name: Debian
      versions:
        - bookworm
        - trixie
    - name: Ubuntu
      versions:
        - jammy
        - noble
    - name: EL
      versions:
        - "8"
        - "9"
  galaxy_tags:
    - postgresql
dependencies: []
