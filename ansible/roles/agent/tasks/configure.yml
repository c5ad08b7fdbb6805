---
- name: Check that the agent's user exists
  ansible.builtin.getent:
    database: passwd
    key: "{{ agent_user }}"

- name: Create the configuration directory
  ansible.builtin.file:
    path: /etc/pgleap
    state: directory
    owner: root
    group: root
    mode: "0755"

- name: Issue the agent's certificate
  ansible.builtin.include_role:
    name: pgleap.pgleap.certificates
  vars:
    certificates_role: agent
    certificates_name: "{{ agent_host }}"
    certificates_dest: /etc/pgleap/tls
    certificates_owner: "{{ agent_user }}"

- name: Write the configuration
  ansible.builtin.template:
    src: agent.toml.j2
    dest: /etc/pgleap/agent.toml
    owner: root
    group: root
    mode: "0644"
  notify: Restart pgleap agent

- name: Create the systemd drop-in directories
  ansible.builtin.file:
    path: "/etc/systemd/system/{{ item }}.d"
    state: directory
    owner: root
    group: root
    mode: "0755"
  loop:
    - pgleap-agent.service
    - pgleap-postgres@.service
    - pgleap-postgres.socket

- name: Set the user and writable paths of the units
  ansible.builtin.template:
    src: "{{ item.template }}"
    dest: "/etc/systemd/system/{{ item.unit }}.d/ansible.conf"
    owner: root
    group: root
    mode: "0644"
  loop:
    - unit: pgleap-agent.service
      template: agent-unit.conf.j2
    - unit: pgleap-postgres@.service
      template: postgres-unit.conf.j2
    - unit: pgleap-postgres.socket
      template: socket-unit.conf.j2
  notify: Restart pgleap agent

- name: Get the polkit version
  ansible.builtin.command: pkaction --version
  register: agent_polkit
  changed_when: false
  failed_when: false
  check_mode: false
  when: agent_units | length > 0

# Older polkit, as on Ubuntu 22.04, cannot distinguish units or actions.
- name: Check that polkit can authorize individual units
  ansible.builtin.assert:
    that: agent_units_by_rule or agent_any_unit | bool
    fail_msg: >-
      polkit on this host is older than 0.106 and cannot restrict {{ agent_user }} to managing {{ agent_units | join(', ') }}.
      Set `agent_any_unit: true` to let it manage every unit on this host, or leave `agent_units` empty and start and stop the units
      yourself.
  when: agent_units | length > 0

- name: Allow the agent to start and stop the listed units
  ansible.builtin.template:
    src: polkit.rules.j2
    dest: /etc/polkit-1/rules.d/50-pgleap.rules
    owner: root
    group: root
    mode: "0644"
  when: agent_units | length > 0 and agent_units_by_rule

- name: Allow the agent to start and stop all units
  ansible.builtin.template:
    src: polkit.pkla.j2
    dest: /etc/polkit-1/localauthority/50-local.d/50-pgleap.pkla
    owner: root
    group: root
    mode: "0644"
  when: agent_units | length > 0 and not agent_units_by_rule

- name: Remove obsolete polkit rules
  ansible.builtin.file:
    path: "{{ item.path }}"
    state: absent
  when: agent_units | length == 0 or item.by_rule != agent_units_by_rule
  loop:
    - path: /etc/polkit-1/rules.d/50-pgleap.rules
      by_rule: true
    - path: /etc/polkit-1/localauthority/50-local.d/50-pgleap.pkla
      by_rule: false

- name: Enable and start the socket that launches PostgreSQL
  ansible.builtin.systemd_service:
    name: pgleap-postgres.socket
    daemon_reload: true
    enabled: true
    state: started

- name: Enable and start the agent
  ansible.builtin.systemd_service:
    name: pgleap-agent.service
    enabled: true
    state: started
  register: agent_started

- name: Restart the agent if needed
  ansible.builtin.meta: flush_handlers
