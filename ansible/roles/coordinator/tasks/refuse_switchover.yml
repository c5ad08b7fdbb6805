---
- name: Read the status
  ansible.builtin.import_tasks: status.yml

# One that waits for an agent of another release (PGL-6204) can only end once the update is complete.
- name: Refuse during a switchover or finish
  ansible.builtin.assert:
    that: coordinator_busy | length == 0
    fail_msg: >-
      A switchover, rollback or finish of {{ coordinator_busy | join(', ') }} is running. No daemon was restarted.
      Run this playbook again when it has ended.
    quiet: true
  run_once: true # noqa: run-once[task]
  vars:
    coordinator_busy: >-
      {%- set found = [] -%}
      {%- for operation in coordinator_moving if 'PGL-6204' not in operation.problems | map(attribute='code', default='') -%}
      {%- set _ = found.append(operation.operation) -%}
      {%- endfor -%}
      {{ found }}
