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

- name: Remove the agent's journal and certificate
  ansible.builtin.file:
    path: "{{ item }}"
    state: absent
  loop:
    - /var/lib/pgleap/agent
    - /etc/pgleap/tls
  when: agent_purge | bool
