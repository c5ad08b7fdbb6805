---
- name: Find the process of the coordinator
  ansible.builtin.systemd_service:
    name: pgleap-coordinator.service
  register: coordinator_unit

# The package may have been installed by an earlier run that did not get this far.
- name: Check whether the running binary was replaced
  ansible.builtin.stat:
    path: "/proc/{{ coordinator_unit.status.MainPID }}/exe"
    get_checksum: false
  register: coordinator_running
  changed_when: coordinator_package_changed or (coordinator_running.stat.lnk_target | default('')).endswith(' (deleted)')
  notify: Restart pgleap coordinator

- name: Restart the coordinator if so
  ansible.builtin.meta: flush_handlers

- name: Wait until the coordinator has rejoined the group
  ansible.builtin.import_tasks: wait.yml
