---
- name: Find the process of the agent
  ansible.builtin.systemd_service:
    name: pgleap-agent.service
  register: agent_unit

# The package may have been installed by an earlier run that did not get this far.
- name: Check whether the running binary was replaced
  ansible.builtin.stat:
    path: "/proc/{{ agent_unit.status.MainPID }}/exe"
    get_checksum: false
  register: agent_running
  changed_when: agent_package_changed or (agent_running.stat.lnk_target | default('')).endswith(' (deleted)')
  notify: Restart pgleap agent

# The restart returns once the unit reports that it is ready. The agent reattaches to running jobs.
- name: Restart the agent if so
  ansible.builtin.meta: flush_handlers
