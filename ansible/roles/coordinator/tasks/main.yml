---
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
