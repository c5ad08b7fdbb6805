---
- name: Restart pgleap coordinator
  ansible.builtin.systemd_service:
    name: pgleap-coordinator.service
    daemon_reload: true
    state: restarted
  when: coordinator_is_configured | default(true) and not (coordinator_started | default({})).changed | default(false)
