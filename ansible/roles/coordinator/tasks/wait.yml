---
- name: Wait until the coordinator is a voter and the group has a leader
  ansible.builtin.command:
    argv: "{{ coordinator_ask + ['members', 'list'] }}"
  delegate_to: localhost
  become: false
  register: coordinator_group_now
  changed_when: false
  when: not ansible_check_mode
  until:
    - coordinator_group_now.rc == 0
    - (coordinator_group_now.stdout | from_json).leader | default(0) | int > 0
    - >-
      (coordinator_group_now.stdout | from_json).members | selectattr('role', 'in', ['leader', 'voter'])
      | map(attribute='id') | map('int') | select('equalto', coordinator_member | int) | length > 0
  retries: 60
  delay: 1
