---
- name: Refuse the inventory of a fleet
  ansible.builtin.fail:
    msg: This playbook does not support an inventory with the groups pgleap_agents and pgleap_coordinators.
  run_once: true
  when: "'pgleap_agents' in groups or 'pgleap_coordinators' in groups"

- name: Refuse an unclear choice of hosts
  ansible.builtin.fail:
    msg: Set only one of prepare_borrow and prepare_new_hosts, to hosts or groups among the members in the inventory.
  when: >-
    prepare_borrows and prepare_new_hosts | length > 0 or prepare_chosen is not subset(prepare_hosts)
    or prepare_pattern.split(',') | map('trim') | select | difference(prepare_hosts + groups | list) | length > 0
    or prepare_pattern | length > 0 and prepare_chosen | length == 0

- name: Find the state of an earlier run
  ansible.builtin.import_tasks: state.yml

- name: Configure the new cluster
  ansible.builtin.include_tasks: configure.yml
  when: not prepare_is_active and not ansible_check_mode

- name: Check everything, and write the plan
  ansible.builtin.include_tasks: preview.yml
  when: ansible_check_mode
