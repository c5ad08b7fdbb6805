---
argument_specs:
  main:
    short_description: Installs the agent of a database or pooler host
    description:
      - Installs the package, the certificate and the configuration, and starts the agent as the user that owns the data directories.
      - This role does not install, start or stop PostgreSQL.
    options: &options
      agent_package:
        description: Package file on the control host (.deb or .rpm). If empty, the host's repositories are used.
        type: str
        default: ""
      agent_update_cache:
        description: Whether to update the apt cache first.
        type: bool
        default: false
      agent_check_signature:
        description: Whether an .rpm file must be signed.
        type: bool
        default: false
      agent_host:
        description: Host name in the fleet file and in the certificate. Defaults to the inventory name.
        type: str
      agent_address:
        description: IP address to listen on. Defaults to the host's address in the inventory.
        type: str
      agent_port:
        description: Port to listen on.
        type: int
        default: 7432
      agent_user:
        description: User that owns the data directories (or a pooler's configuration); it must exist.
        type: str
        default: postgres
      agent_roots:
        description: Directories in which the agent may operate. Defaults to the distribution's data directory.
        type: list
        elements: path
      agent_programs:
        description: Directories from which the agent may run PostgreSQL binaries, for example /usr/lib/postgresql.
        type: list
        elements: path
        default: []
      agent_writable:
        description: Additional directories that PostgreSQL or the agent must write to, for example socket directories.
        type: list
        elements: path
        default: []
      agent_units:
        description: Units that the agent may start and stop, for example `patroni.service`. Requires polkit on the host.
        type: list
        elements: str
        default: []
      agent_any_unit:
        description: >-
          Allow the agent's user to manage every unit on hosts where polkit is older than 0.106 (Ubuntu 22.04) and cannot authorize
          individual units. Without this option, the role rejects `agent_units` on such hosts.
        type: bool
        default: false
      agent_settings:
        description: Additional lines for agent.toml, for example hooks.
        type: str
        default: ""
  upgrade:
    short_description: Upgrades the agent on one host without interrupting running jobs
    options: *options
  uninstall:
    short_description: Removes the agent from the host; PostgreSQL keeps running
    options:
      agent_purge:
        description: Whether to also remove the agent's journal, configuration and certificate.
        type: bool
        default: false
