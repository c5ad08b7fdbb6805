---
- name: Find the process of the agent
  ansible.builtin.systemd_service:
    name: pgleap-agent.service
  register: agent_unit

# The package may have been installed by an earlier run that did not get this far.
- name: Find its binary
  ansible.builtin.stat:
    path: "/proc/{{ agent_unit.status.MainPID }}/exe"
    get_checksum: false
  register: agent_running

- name: Note whether it is older than the package
  ansible.builtin.set_fact:
    agent_is_replaced: >-
      {{ (agent_running.stat.lnk_target | default('')).endswith(' (deleted)')
      or agent_package_changed and agent_unit.status.MainPID == agent_first_pid | default(agent_unit.status.MainPID) }}
    agent_first_pid: "{{ agent_first_pid | default(agent_unit.status.MainPID) }}"
