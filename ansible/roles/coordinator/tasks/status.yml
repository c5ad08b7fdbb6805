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

- name: Select the operations in progress, and their hosts
  ansible.builtin.set_fact:
    coordinator_operations: "{{ coordinator_active }}"
    coordinator_operation_hosts: "{{ coordinator_active | map(attribute='steps') | flatten | map(attribute='host') | unique | list }}"
    # An operation that waits for an agent of another release (PGL-6204) needs the rest of the update.
    coordinator_unmixed: >-
      {%- set found = [] -%}
      {%- for operation in coordinator_active if 'PGL-6204' not in operation.problems | map(attribute='code', default='') -%}
      {%- set _ = found.append({'operation': operation.operation, 'state': operation.state}) -%}
      {%- endfor -%}
      {{ found }}
  vars:
    coordinator_active: >-
      {{ (coordinator_status.stdout | from_json).operations | rejectattr('state', 'in', ['queued', 'finished', 'cancelled']) | list }}
  run_once: true # noqa: run-once[task]
