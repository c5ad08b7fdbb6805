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

# A switchover that waits for an agent of another release (PGL-6204) can only end once the update is complete.
- name: Refuse during a switchover
  ansible.builtin.assert:
    that: coordinator_switching | length == 0
    fail_msg: >-
      A switchover or rollback of {{ coordinator_switching | join(', ') }} is running. No daemon was restarted.
      Run this playbook again when it has ended.
    quiet: true
  run_once: true # noqa: run-once[task]
  vars:
    coordinator_switching: >-
      {%- set found = [] -%}
      {%- for operation in (coordinator_status.stdout | from_json).operations
            if (operation.traffic or {}).get('switchover') and 'PGL-6204' not in operation.problems | map(attribute='code', default='') -%}
      {%- set _ = found.append(operation.operation) -%}
      {%- endfor -%}
      {{ found }}
