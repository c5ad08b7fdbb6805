---
- name: Remove the package, which stops only the agent
  ansible.builtin.package:
    name: pgleap-agent
    state: absent

- name: Remove the agent's configuration
  ansible.builtin.file:
    path: "{{ item }}"
    state: absent
  loop:
    - /etc/pgleap/agent.toml
    - /etc/systemd/system/pgleap-agent.service.d
    - /etc/systemd/system/pgleap-postgres@.service.d
    - /etc/systemd/system/pgleap-postgres.socket.d
    - /etc/polkit-1/rules.d/50-pgleap.rules
    - /etc/polkit-1/localauthority/50-local.d/50-pgleap.pkla

- name: List the agent's state
  ansible.builtin.find:
    paths: /var/lib/pgleap/agent
    file_type: any
    hidden: true
  register: agent_files
  when: agent_purge | bool

# Saved data may be the only copy of committed rows.
- name: Remove the agent's journal and certificate
  ansible.builtin.file:
    path: "{{ item }}"
    state: absent
  vars:
    agent_paths: "{{ agent_files.files | default([]) | map(attribute='path') | list }}"
    agent_saved: /var/lib/pgleap/agent/saved
  loop: "{{ (agent_paths | difference([agent_saved]) if agent_saved in agent_paths else ['/var/lib/pgleap/agent']) + ['/etc/pgleap/tls'] }}"
  when: agent_purge | bool
