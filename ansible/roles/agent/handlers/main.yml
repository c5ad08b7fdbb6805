---
# Also restart the socket, because its user may have changed. Servers that were started through it are not affected.
- name: Restart pgleap agent
  ansible.builtin.systemd_service:
    name: "{{ item }}"
    daemon_reload: true
    state: restarted
  loop:
    - pgleap-postgres.socket
    - pgleap-agent.service
  when: not (agent_started | default({})).changed | default(false)
