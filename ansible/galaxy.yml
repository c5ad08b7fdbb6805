---
namespace: pgleap
name: pgleap
version: 0.5.0
readme: README.md
authors:
  - The pgleap developers
description: Installs, upgrades and removes pgleap, which upgrades fleets of PostgreSQL clusters across major versions
license:
  - Apache-2.0
tags:
  - database
  - postgresql
  - linux
dependencies: {}
repository: https://pgleap.invalid/pgleap
documentation: https://pgleap.invalid/pgleap
homepage: https://pgleap.invalid/pgleap
issues: https://pgleap.invalid/pgleap
