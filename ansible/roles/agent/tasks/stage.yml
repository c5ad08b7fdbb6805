---
- name: Install the new package without restarting the agent
  ansible.builtin.import_tasks: package.yml
  vars:
    agent_package_state: latest
    agent_package_handlers: []
