---
- name: Find a running coordinator
  ansible.builtin.systemd_service:
    name: pgleap-coordinator.service
  register: coordinator_unit

- name: Check whether another package file would replace it
  ansible.builtin.copy:
    src: "{{ coordinator_package }}"
    dest: "{{ coordinator_package_on_host }}"
    mode: "0644"
  check_mode: true
  diff: false
  register: coordinator_replacement
  when:
    - coordinator_package | length > 0
    - coordinator_unit.status.ActiveState == 'active'

- name: Refuse an update during an operation
  when: coordinator_replacement is changed # noqa: no-handler
  block:
    - name: Read the status
      ansible.builtin.include_tasks: status.yml

    - name: Refuse if there is one
      ansible.builtin.assert:
        that: coordinator_operations | length == 0
        fail_msg: >-
          This would update pgleap one host at a time, during the operation of
          {{ coordinator_operations | map(attribute='cluster') | join(', ') }}. Run the playbook upgrade first.
        quiet: true

- name: Install the package
  ansible.builtin.import_tasks: package.yml

- name: Check whether the binary is installed
  ansible.builtin.stat:
    path: /usr/bin/pgleap
    get_checksum: false
  register: coordinator_program

# In check mode on a new host, the role ends here because the package's user and unit do not exist yet.
- name: Configure and start the coordinator
  ansible.builtin.include_tasks: configure.yml
  when: coordinator_program.stat.exists
