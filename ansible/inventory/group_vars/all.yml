---
# Packages built by `make deb` (or `make rpm`). Leave empty to install from the hosts' repositories. The paths assume a
# copy of this inventory in the repository root (docs/upgrade-guide.md: cp -r ansible/inventory fleet).
coordinator_package: "{{ inventory_dir }}/../target/packages/pgleap_0.5.0-1_amd64.deb"
agent_package: "{{ inventory_dir }}/../target/packages/pgleap-agent_0.5.0-1_amd64.deb"

# PostgreSQL binaries may run only from these directories. With the RHEL packages, use /usr/pgsql-15 and /usr/pgsql-18.
agent_programs: [/usr/lib/postgresql]

# These apply to the control host. The CA's private key never leaves it.
certificates_dir: "{{ lookup('env', 'HOME') }}/.config/pgleap/fleet"
certificates_command: pgleap
