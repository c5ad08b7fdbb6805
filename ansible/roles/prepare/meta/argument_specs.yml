---
argument_specs:
  main:
    short_description: Configures the upgrade of a Patroni cluster
    description:
      - The playbooks `prepare` and `cleanup` run this role on all hosts of the inventory, or on those of `prepare_members`.
    options:
      prepare_to:
        description: Major version to upgrade to.
        type: int
        required: true
      prepare_borrow:
        description: Replicas to borrow instead of copying the data, as hosts or groups with commas between them. `true` chooses one.
        type: raw
        default: ""
      prepare_new_hosts:
        description: Replicas that become the whole new cluster, likewise. `finish` retires the other members.
        type: str
        default: ""
      prepare_balancers:
        description: Other hosts, separated by commas, on which confd or consul-template configures HAProxy.
        type: str
        default: ""
      prepare_accept_no_replica:
        description: Borrows even the last replica, so that readers have none until `finish`.
        type: bool
        default: false
      prepare_accept_warnings:
        description: The names of the warnings despite which to start, with commas between them. `true` accepts all.
        type: raw
        default: false
      prepare_rehearse:
        description: Runs `pgleap rehearse` instead of `pgleap start`, which undoes the operation once it is ready.
        type: bool
        default: false
      prepare_directories:
        description: The new directory for the old data directory, or for the location of a tablespace.
        type: dict
        default: {}
      prepare_replica_identity:
        description: Whether to run the statements of `pgleap check --fix-sql` that rewrite no table.
        type: bool
        default: false
      prepare_backup:
        description: Whether pgBackRest takes a backup of the new cluster once it is ready for switchover.
        type: bool
        default: true
      prepare_replace:
        description: Texts in Patroni's configuration that differ for the new cluster, such as the path of its WAL archive.
        type: dict
        default: {}
      prepare_bin_dir:
        description: Directory of the new binaries. Defaults to that of the old ones, with the new version number.
        type: str
        default: ""
      prepare_unit:
        description: Patroni's unit, if several run on a host.
        type: str
        default: ""
      prepare_context:
        description: Name for `pgleap --context`. Defaults to that of the cluster.
        type: str
        default: ""
      prepare_packages:
        description: >-
          Directory with pgleap's packages on the control host. Defaults to target/packages. Without any, the hosts'
          repositories are used.
        type: path
