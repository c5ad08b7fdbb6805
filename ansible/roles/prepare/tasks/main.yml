---
- name: Refuse check mode, and the inventory of a fleet
  ansible.builtin.fail:
    msg: This playbook supports neither --check nor an inventory with the groups pgleap_agents and pgleap_coordinators.
  when: ansible_check_mode or 'pgleap_agents' in groups or 'pgleap_coordinators' in groups

- name: Find the state of an earlier run
  ansible.builtin.import_tasks: state.yml

- name: Configure the new cluster
  ansible.builtin.include_tasks: configure.yml
  when: not prepare_is_active
