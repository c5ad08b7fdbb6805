---
- name: Install the package
  ansible.builtin.import_tasks: package.yml

- name: Check whether the binary is installed
  ansible.builtin.stat:
    path: /usr/bin/pgleap-agent
    get_checksum: false
  register: agent_program

# In check mode on a new host, the role ends here because the package is not installed yet.
- name: Configure and start the agent
  ansible.builtin.include_tasks: configure.yml
  when: agent_program.stat.exists
