---
- name: Ask the coordinators for the operations
  ansible.builtin.command:
    argv: "{{ coordinator_ask + ['status'] }}"
  delegate_to: localhost
  become: false
  run_once: true # noqa: run-once[task]
  register: coordinator_status
  changed_when: false
  check_mode: false
  until: coordinator_status.rc == 0
  retries: 60
  delay: 1

# Between the parts of a switchover, or the steps of a finish, clients may have no server.
- name: Select the operations that are moving clients
  ansible.builtin.set_fact:
    coordinator_moving: >-
      {{ (coordinator_status.stdout | from_json).operations | selectattr('state', 'in', ['switching', 'finishing']) | list }}
  run_once: true # noqa: run-once[task]
