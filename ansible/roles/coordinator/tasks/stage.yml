---
- name: Install the new package without restarting the coordinator
  ansible.builtin.import_tasks: package.yml
  vars:
    coordinator_package_state: latest
    coordinator_package_handlers: []
