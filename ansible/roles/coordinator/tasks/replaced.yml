---
- name: Find the process of the coordinator
  ansible.builtin.systemd_service:
    name: pgleap-coordinator.service
  register: coordinator_unit

# The package may have been installed by an earlier run that did not get this far.
- name: Find its binary
  ansible.builtin.stat:
    path: "/proc/{{ coordinator_unit.status.MainPID }}/exe"
    get_checksum: false
  register: coordinator_running

- name: Note whether it is older than the package
  ansible.builtin.set_fact:
    coordinator_is_replaced: >-
      {{ (coordinator_running.stat.lnk_target | default('')).endswith(' (deleted)')
      or coordinator_package_changed
      and coordinator_unit.status.MainPID == coordinator_first_pid | default(coordinator_unit.status.MainPID) }}
    coordinator_first_pid: "{{ coordinator_first_pid | default(coordinator_unit.status.MainPID) }}"
