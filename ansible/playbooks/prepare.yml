---
# Upgrades one Patroni cluster until it is ready for switchover. It can be repeated at any time.
# With --check, it only collects the findings and writes a plan.
- name: Discover the cluster, and configure the new one
  hosts: "{{ prepare_members | default('all') }}"
  become: true
  any_errors_fatal: true
  gather_subset: [min]
  tasks:
    - name: Configure a member
      ansible.builtin.include_role:
        name: pgleap.pgleap.prepare

- name: Install pgleap
  ansible.builtin.import_playbook: install.yml

- name: Run the operation
  hosts: "{{ prepare_members | default('all') }}"
  become: true
  any_errors_fatal: true
  gather_facts: false
  tasks:
    - name: Run until the cluster is ready for switchover
      ansible.builtin.include_role:
        name: pgleap.pgleap.prepare
        tasks_from: run.yml
      when: not ansible_check_mode
