---
- name: Find the Raft leader
  ansible.builtin.command:
    argv: "{{ coordinator_ask + ['members', 'list'] }}"
  delegate_to: localhost
  become: false
  register: coordinator_group_before
  changed_when: false
  check_mode: false
  until: coordinator_group_before.rc == 0 and (coordinator_group_before.stdout | from_json).leader | default(0) | int > 0
  retries: 60
  delay: 1

- name: Install the new package without restarting the coordinator
  ansible.builtin.import_tasks: package.yml
  vars:
    coordinator_package_state: latest

- name: Transfer leadership
  when:
    - coordinator_package_changed
    - (coordinator_group_before.stdout | from_json).leader | int == coordinator_member | int
    - coordinator_successors | length > 0
  vars:
    coordinator_successors: >-
      {{ (coordinator_group_before.stdout | from_json).members | selectattr('role', 'equalto', 'voter')
      | map(attribute='id') | map('int') | reject('equalto', coordinator_member | int) | list }}
  block:
    - name: Request the transfer to another member
      ansible.builtin.command:
        argv: "{{ coordinator_ask + ['members', 'transfer', '--to', coordinator_successors[0] | string] }}"
      delegate_to: localhost
      become: false
      changed_when: true

    - name: Wait until another member is the leader
      ansible.builtin.command:
        argv: "{{ coordinator_ask + ['members', 'list'] }}"
      delegate_to: localhost
      become: false
      register: coordinator_group_now
      changed_when: false
      when: not ansible_check_mode
      until:
        - coordinator_group_now.rc == 0
        - (coordinator_group_now.stdout | from_json).leader | default(0) | int not in [0, coordinator_member | int]
      retries: 60
      delay: 1

- name: Restart the coordinator if the package changed
  ansible.builtin.meta: flush_handlers

- name: Wait until the coordinator has rejoined the group
  ansible.builtin.import_tasks: wait.yml
