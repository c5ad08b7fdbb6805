---
argument_specs:
  main:
    short_description: Installs a coordinator and adds it to the group
    description:
      - All coordinators in the inventory group form one Raft group. Run the role with `serial` 1. The first host creates the group if
        none of them has data yet.
      - The control host issues itself an operator certificate and uses it for its requests.
    options: &options
      coordinator_package:
        description: Package file on the control host (.deb or .rpm). If empty, the host's repositories are used.
        type: str
        default: ""
      coordinator_update_cache:
        description: Whether to update the apt cache first.
        type: bool
        default: false
      coordinator_check_signature:
        description: Whether an .rpm file must be signed.
        type: bool
        default: false
      coordinator_member:
        description: Member number in the group, starting at 1. It must never change.
        type: int
        default: 1
      coordinator_address:
        description: Address at which other members reach this one. Defaults to the host's address in the inventory.
        type: str
      coordinator_port:
        description: Port to listen on.
        type: int
        default: 7430
      coordinator_group:
        description: Inventory group of all coordinators.
        type: str
        default: pgleap_coordinators
      coordinator_settings:
        description: Additional environment variables for coordinator.conf, for example RUST_LOG.
        type: dict
        default: {}
      coordinator_operator:
        description: Name in the control host's operator certificate.
        type: str
        default: ansible
      coordinator_command:
        description: The `pgleap` binary on the control host. Defaults to `certificates_command`.
        type: str
      coordinator_certificates_dir:
        description: Directory of the certificates role on the control host. Defaults to `certificates_dir`.
        type: path
  upgrade:
    short_description: Upgrades the coordinators of the play together
    options: *options
  uninstall:
    short_description: Removes a coordinator from the host
    options:
      coordinator_purge:
        description: Whether to also remove the coordinator's data, configuration and certificate.
        type: bool
        default: false
