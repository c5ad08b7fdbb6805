---
- name: Read the status
  ansible.builtin.import_tasks: status.yml

- name: Refuse during an operation
  ansible.builtin.assert:
    that: coordinator_operations | length == 0
    fail_msg: >-
      This would update pgleap one host at a time, during the operation of
      {{ coordinator_operations | map(attribute='cluster') | join(', ') }}. Run the playbook upgrade first.
    quiet: true
