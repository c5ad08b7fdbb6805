---
- name: Ask the coordinators which agents respond
  ansible.builtin.command:
    argv: "{{ coordinator_ask + ['fleet', 'show'] }}"
  delegate_to: localhost
  become: false
  run_once: true # noqa: run-once[task]
  register: coordinator_fleet
  changed_when: false
  check_mode: false

# A host that is down may be left out, and so may any host once releases are mixed.
- name: Refuse to leave an operation with mixed releases
  ansible.builtin.assert:
    that: >-
      coordinator_left_out | length == 0 or coordinator_unmixed | length < coordinator_operations | length
      or (coordinator_chosen + coordinator_chosen_agents | intersect(coordinator_operation_hosts)) | length == 0
    fail_msg: >-
      This run leaves out {{ coordinator_left_out | sort | join(', ') }}. Until they are updated too, no failover of
      {{ coordinator_operations | map(attribute='cluster') | join(', ') }} would be followed. Nothing was changed.
      Run this playbook for the coordinators and all hosts of operations together.
    quiet: true
  run_once: true # noqa: run-once[task]
  vars:
    coordinator_chosen: "{{ ansible_play_hosts_all | intersect(coordinator_hosts) }}"
    coordinator_chosen_agents: >-
      {%- set found = [] -%}
      {%- for host in ansible_play_hosts_all | intersect(groups.pgleap_agents) -%}
      {%- set _ = found.append(hostvars[host].agent_host | default(host)) -%}
      {%- endfor -%}
      {{ found }}
    coordinator_left_out: >-
      {{ (coordinator_fleet.stdout | from_json).agents | selectattr('reachable') | map(attribute='host')
      | intersect(coordinator_operation_hosts) | difference(coordinator_chosen_agents)
      | union(coordinator_hosts | difference(coordinator_chosen) if 2 * coordinator_chosen | length <= coordinator_hosts | length else []) }}
