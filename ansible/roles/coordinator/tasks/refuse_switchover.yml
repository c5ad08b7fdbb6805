---
- name: Read the status
  ansible.builtin.import_tasks: status.yml

# Between the parts of a switchover, or the steps of a finish, clients may have no server.
- name: Refuse during a switchover or finish
  ansible.builtin.assert:
    that: coordinator_busy | length == 0
    fail_msg: >-
      A switchover, rollback or finish of {{ coordinator_busy | join(', ') }} is running. No daemon was restarted.
      Run this playbook again when it has ended.
    quiet: true
  run_once: true # noqa: run-once[task]
  vars:
    coordinator_busy: "{{ coordinator_unmixed | selectattr('state', 'in', ['switching', 'finishing']) | map(attribute='operation') | list }}"
