---
# This playbook is idempotent. Coordinators join the group one at a time.
- name: Install the coordinators
  hosts: pgleap_coordinators
  become: true
  serial: 1
  tasks:
    - name: Install a coordinator
      ansible.builtin.include_role:
        name: pgleap.pgleap.coordinator

- name: Install the agents
  hosts: pgleap_agents
  become: true
  tasks:
    - name: Install an agent
      ansible.builtin.include_role:
        name: pgleap.pgleap.agent
