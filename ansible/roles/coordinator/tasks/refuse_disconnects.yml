---
# A load balancer that checks /primary takes the server out while its agent restarts. Its clients are direct ones.
- name: Look for health endpoints
  ansible.builtin.command:
    argv: [grep, -Eq, '^\s*health_listen\s*=', /etc/pgleap/agent.toml]
  become: true
  register: coordinator_health
  changed_when: false
  failed_when: false
  check_mode: false

- name: Refuse if clients may depend on them
  when: coordinator_checked | length > 0
  run_once: true # noqa: run-once[task]
  vars:
    coordinator_ready: "{{ coordinator_unmixed | selectattr('state', '==', 'waiting') | map(attribute='operation') | list }}"
    coordinator_checked: >-
      {%- set found = [] -%}
      {%- for host in ansible_play_hosts if hostvars[host].coordinator_health.rc | default(1) == 0 -%}
      {%- for operation in coordinator_operations if operation.operation in coordinator_ready
      and hostvars[host].agent_host | default(host) in operation.steps | map(attribute='host') -%}
      {%- set _ = found.append(operation.operation) -%}
      {%- endfor -%}
      {%- endfor -%}
      {{ found }}
    coordinator_inspected: "{{ (coordinator_clients.stdout | from_json).operations | selectattr('operation', 'in', coordinator_checked) | list }}"
  block:
    - name: Wait for the inspection of the clients
      ansible.builtin.command:
        argv: "{{ coordinator_ask + ['status'] }}"
      delegate_to: localhost
      become: false
      register: coordinator_clients
      changed_when: false
      check_mode: false
      until: coordinator_clients.rc == 0 and coordinator_inspected | selectattr('inspection_age_seconds', 'none') | list | length == 0
      retries: 60
      delay: 1

    - name: Refuse if there are direct ones
      ansible.builtin.assert:
        that: coordinator_direct | length == 0
        fail_msg: >-
          Clients of {{ coordinator_direct | join(', ') }} use no pooler. If HAProxy finds their primary by the agents' /primary, it
          would disconnect them when the agents restart. Nothing was changed. Send "disable health BACKEND/SERVER" for those
          servers to HAProxy's socket, run this playbook with -e upgrade_health_checks_paused=true, and then send "enable health".
          If nothing checks /primary, just add that option.
        quiet: true
      vars:
        coordinator_direct: >-
          {%- set found = [] -%}
          {%- for operation in coordinator_inspected
          if operation.blockers | map(attribute='accept') | flatten | select('match', 'direct-clients') | list -%}
          {%- set _ = found.append(operation.cluster) -%}
          {%- endfor -%}
          {{ found }}
